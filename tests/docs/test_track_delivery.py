"""Run the examples in the delivery feedback guide. The CLI tests run its commands."""

import json
import re
from base64 import b64encode
from email import message_from_bytes
from pathlib import Path
from urllib.parse import urlsplit

from sqlalchemy import create_engine
from sqlalchemy.orm import Session

from outbox_mail.mail.feedback.model import FeedbackKind
from outbox_mail.testing.conformance import build_email
from tests.support.api_client import run_api
from tests.support.feedback_notifications import build_notification
from tests.support.guides import read_section


def test_webhook_url_matches_the_setting(database_url: str, tmp_path: Path) -> None:
    setting, address = re.findall(r"```\w+\n(.*)\n```", read_section("track-delivery", "Receive webhooks"))
    name, _, value = setting.partition("=")
    url = urlsplit(address)
    credentials = b64encode(f"{url.username}:{url.password}".encode()).decode()
    body = json.dumps(build_notification("postmark", FeedbackKind.DELIVERED, "p1", "ayse@example.com")).encode()

    with run_api(database_url, tmp_path, **{name: value}) as api:
        response = api("POST", url.path, body, token=None, Authorization=f"Basic {credentials}")

    assert response.json["stored"] == 1


def test_unsubscribe_headers_reach_the_email(database_url: str) -> None:
    [code] = re.findall(
        r"```python\n(.*?)```", read_section("track-delivery", "Offer one-click unsubscribe"), re.DOTALL
    )
    token = "t" * 120
    engine = create_engine(database_url.replace("postgresql:", "postgresql+psycopg:", 1))
    with Session(engine) as session:
        exec(compile(code, "track-delivery.md", "exec"), {"session": session, "token": token})
        headers = session.connection().exec_driver_sql("SELECT headers FROM email_messages").scalar_one()
    engine.dispose()

    sent = message_from_bytes(build_email(headers=headers).data)

    assert sent["List-Unsubscribe"].strip() == f"<https://shop.example/unsubscribe/{token}>"
    assert sent["List-Unsubscribe-Post"] == "List-Unsubscribe=One-Click"
