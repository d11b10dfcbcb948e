"""Run the testing guide's examples in a project that discovers the pytest plugin automatically."""

import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Final

import psycopg
import pytest

from outbox_mail import enqueue
from outbox_mail.embedded import PostgresServer
from outbox_mail.errors import TemplateError
from outbox_mail.settings import ENV_PREFIX
from outbox_mail.testing.enqueued_messages import list_enqueued_messages, render_message

FILES: Final = {
    "shop/mails/ORDER_CONFIRMED/subject.txt": "Thank you",
    "shop/mails/ORDER_CONFIRMED/body.txt": """{{ total | money("EUR") }}""",
    "shop/order.py": """
from outbox_mail import enqueue

def confirm(handle, email):
    # Every test uses the same key, so a leftover row would suppress the next email.
    enqueue(handle, to=email, template="ORDER_CONFIRMED", parameters={"total": "12.50"}, idempotency_key="order-1")
""",
    "shop/main.py": """
from typing import Annotated
from fastapi import Body, Depends, FastAPI
from shop.order import confirm

app = FastAPI()

def get_session():
    raise NotImplementedError

@app.post("/orders")
def order(email: Annotated[str, Body(embed=True)], session=Depends(get_session)):
    confirm(session, email)
    session.commit()
""",
    "shop/__init__.py": """
def create_app(database_url):
    from datetime import UTC, datetime, timedelta
    from outbox_mail import enqueue
    from flask import Flask, request
    from sqlalchemy import create_engine
    from sqlalchemy.orm import Session
    from shop.order import confirm

    app, engine = Flask("shop"), create_engine(database_url)

    @app.post("/orders")
    def order():
        with Session(engine) as session:
            confirm(session, request.json["email"])
            session.commit()
        return ""

    @app.post("/deliveries")
    def request_review():
        send_at = datetime.now(UTC) + timedelta(days=7)
        with engine.begin() as connection:
            enqueue(connection, to=request.json["email"], subject="How was it?", text="Tell us", send_at=send_at)
        return ""

    return app
""",
    "shop/urls.py": """
from django.db import connection, transaction
from django.http import HttpResponse
from django.urls import path
from shop.order import confirm

def order(request):
    with transaction.atomic():
        confirm(connection, request.POST["email"])
    return HttpResponse()

urlpatterns = [path("orders", order)]
""",
    "shop/settings.py": """
import os
from psycopg.conninfo import conninfo_to_dict

SECRET_KEY = "x"
ROOT_URLCONF = "shop.urls"
INSTALLED_APPS = ["outbox_mail.django"]
SERVER = conninfo_to_dict(os.environ["SERVER"])
DATABASES = {"default": {
    "ENGINE": "django.db.backends.postgresql", "NAME": "shop",
    **{name.upper(): SERVER[name] for name in ("user", "password", "host", "port")},
}}
""",
    "test_own.py": """
import pytest

@pytest.fixture
def outbox():
    return "mine"

def test_overriding_one_fixture_keeps_the_others_working(outbox, outbox_delivers):
    assert (outbox, outbox_delivers()) == ("mine", [])
""",
    "pytest.ini": "[pytest]\npythonpath = .\nDJANGO_SETTINGS_MODULE = shop.settings\n",
}


def test_examples_pass_and_are_isolated_from_each_other(root: Path, postgres: PostgresServer, tmp_path: Path) -> None:
    page = (root / "docs/how-to/test-emails.md").read_text()
    files = dict(FILES)
    for names, code in re.findall(r"<!-- tested: ([\w ]+) -->\n\n```python\n(.*?)```", page, re.DOTALL):
        for name in names.split():
            file = "conftest.py" if name == "conftest" else f"test_{name}.py"
            files[file] = files.get(file, "") + code
    for file, text in files.items():
        (tmp_path / file).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / file).write_text(text)
    environment = {name: value for name, value in os.environ.items() if not name.startswith((ENV_PREFIX, "PYTEST_"))}

    run = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "--color=no"],
        cwd=tmp_path,
        env=environment | {"SERVER": postgres.url},
        capture_output=True,
        text=True,
        timeout=240,
        check=False,
    )

    assert "6 passed" in run.stdout, run.stdout + run.stderr


def test_rendering_reports_a_missing_parameter(connection: psycopg.Connection[object], hello: Path) -> None:
    enqueue(connection, to="ayse@example.com", template="HELLO")
    (message,) = list_enqueued_messages(connection)

    with pytest.raises(TemplateError, match="name"):
        render_message(message, hello)
