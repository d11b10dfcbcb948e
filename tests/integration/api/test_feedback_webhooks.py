"""Providers report delivery feedback to a running API that uses the ``api`` database role."""

import json
import sys
from base64 import b64encode
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from uuid import uuid4

import psycopg
import pytest
from standardwebhooks import Webhook

from outbox_mail.api.__main__ import main
from outbox_mail.api.json_body import MAX_BODY_BYTES
from outbox_mail.mail.feedback.model import FeedbackKind
from tests.support.api_client import ApiClient, ApiResponse
from tests.support.api_thread import run_api_in_thread
from tests.support.event_routes import subscribe_to_feedback
from tests.support.feedback_notifications import BUILDERS, TOPIC, build_notification
from tests.support.logins import build_role_url

SECRETS = {name: f"the:secret-of-{name}" for name in BUILDERS} | {"resend": "whsec_" + "QUJD" * 8}
WRONG_SECRET = "whsec_" + "WFla" * 8
HARD = FeedbackKind.HARD_BOUNCE
_ERROR = "RAISE 'no'"
_DISCONNECT = "PERFORM pg_terminate_backend(pg_backend_pid()), pg_sleep(30)"


def post(api: ApiClient, provider: str, payload: Any, secret: str = "", *, age_seconds: int = 0) -> ApiResponse:
    body = payload if isinstance(payload, bytes) else json.dumps(payload).encode()
    secret = secret or SECRETS[provider]
    headers = {"Authorization": "Basic " + b64encode(f"user:{secret}".encode()).decode()}
    if provider == "resend":
        signed_at = datetime.now(UTC) - timedelta(seconds=age_seconds)
        signature = Webhook(secret).sign("msg_1", signed_at, body.decode())
        headers = {"svix-id": "msg_1", "svix-timestamp": str(int(signed_at.timestamp())), "svix-signature": signature}
    if provider == "ses":
        headers["Content-Type"] = "text/plain; charset=UTF-8"
    return api("POST", f"/feedback/{provider}", body, token=None, **headers)


def count_rows(connection: psycopg.Connection[Any], table: str = "email_feedback") -> int:
    [(count,)] = connection.execute(f"SELECT count(*) FROM {table}")
    return int(count)


@pytest.fixture(scope="module")
def receiver(api_database: str, folder: Path) -> Iterator[ApiClient]:
    """An API that receives feedback from every provider, and has no tokens, templates or provider credentials."""
    entries = [*SECRETS.items(), ("postmark", "the-next-secret-of-postmark")]
    with run_api_in_thread(
        build_role_url("api", api_database),
        folder,
        OUTBOX_MAIL_FEEDBACK_SECRETS=",".join(map(":".join, entries)),
        OUTBOX_MAIL_TEMPLATES="",
    ) as api:
        yield api


@pytest.mark.quick
@pytest.mark.parametrize("provider", BUILDERS)
def test_early_repeated_and_reordered_bounce_reaches_the_message(
    provider: str, api: ApiClient, receiver: ApiClient, api_connection: psycopg.Connection[Any]
) -> None:
    subscribe_to_feedback(api_connection)
    address, provider_id = f"gone-{provider}@example.com", uuid4().hex
    id_ = api.post_email(to=[address.upper(), "other@example.com"]).json["id"]
    assert "feedback" not in api("GET", f"/messages/{id_}").json
    events = count_rows(api_connection, "outbox_events")
    bounce = build_notification(provider, HARD, provider_id, address, f"550 5.1.1 {address} is unknown")

    assert post(receiver, provider, bounce).json == {"stored": 1, "duplicates": 0, "invalid": 0}
    api_connection.execute("UPDATE email_messages SET provider_message_id = %s WHERE id = %s", [provider_id, id_])
    assert post(receiver, provider, bounce).json == {"stored": 0, "duplicates": 1, "invalid": 0}
    for recipient in (address, "other@example.com", "staging-inbox@example.com"):
        delivery = build_notification(provider, FeedbackKind.DELIVERED, provider_id, recipient)
        assert post(receiver, provider, delivery).json["stored"] == 1

    feedback = api("GET", f"/messages/{id_}").json["feedback"]
    assert [(each["recipient"], each["state"], each["code"]) for each in feedback] == [
        (address, "hard_bounce", "5.1.1"),
        ("other@example.com", "delivered", ""),
    ]
    assert address not in feedback[0]["text"]
    assert count_rows(api_connection, "outbox_events") == events + 1
    assert api_connection.execute("SELECT FROM email_suppressions WHERE address = %s", [address]).rowcount == 1
    assert address not in receiver.log.read_text()
    api_connection.execute("UPDATE email_messages SET status = 'SENT', sent_at = now() WHERE id = %s", [id_])
    assert [api("GET", f"/messages/{id_}").json[key] for key in ("status", "state")] == ["SENT", "bounced"]


@pytest.mark.parametrize("provider", BUILDERS)
def test_rejected_requests_store_nothing(
    provider: str, receiver: ApiClient, api_connection: psycopg.Connection[Any]
) -> None:
    before = count_rows(api_connection)
    bounce = build_notification(provider, HARD, uuid4().hex, "a@example.com")

    for headers in ({}, {"Authorization": "Basic é"}, {"Authorization": "Basic Og=="}, {"Authorization": "Basic A"}):
        response = receiver("POST", f"/feedback/{provider}", bounce, token=None, **headers)
        assert response.status == 401
        assert provider == "resend" or response.headers["WWW-Authenticate"].startswith("Basic realm=")
    assert post(receiver, provider, bounce, WRONG_SECRET).status == 401
    for body in (b"", b"event=bounce", b"[" * 100_000):
        assert post(receiver, provider, body).status == 400
    for payload in ({"hello": "world"}, [1, None], "text"):
        assert post(receiver, provider, payload).status == 422
    assert post(receiver, provider, json.dumps(bounce).encode() + b" " * MAX_BODY_BYTES).status == 413

    assert count_rows(api_connection) == before
    assert post(receiver, provider, bounce).json["stored"] == 1


def test_each_secret_opens_only_its_own_route(api: ApiClient, receiver: ApiClient) -> None:
    assert post(receiver, "postmark", [], "the-next-secret-of-postmark").status == 200
    assert post(receiver, "postmark", [], SECRETS["brevo"]).status == 401
    assert post(receiver, "resend", [], age_seconds=3600).status == 401
    assert post(receiver, "smtp", [], SECRETS["brevo"]).status == 404
    assert post(api, "postmark", []).status == 404
    assert receiver.post_email(SECRETS["postmark"]).status == 401
    confirmation = {"Type": "SubscriptionConfirmation", "TopicArn": TOPIC, "Token": "ab12"}
    assert post(receiver, "ses", confirmation).json["field"] == "TopicArn"


def test_odd_entries_do_not_lose_a_large_batch(receiver: ApiClient) -> None:
    batch = [build_notification("sendgrid", FeedbackKind.DELIVERED, f"b{n}", "a@example.com") for n in range(1500)]
    odd = "\0\ud800" + uuid4().hex * 500
    batch += [{"event": "bounce"}, {"event": "open"}, build_notification("sendgrid", HARD, odd, odd, odd)]
    body = json.dumps([None, *batch]).encode().replace(b'"reason": ""', b'"reason": 1, "reason": "\xff\t"', 1)

    assert post(receiver, "sendgrid", body).json == {"stored": 1501, "duplicates": 0, "invalid": 2}


@pytest.mark.parametrize(
    ("provider", "failure", "status"),
    [("postmark", _ERROR, 500), ("postmark", _DISCONNECT, 503), ("brevo", _ERROR, 429), ("brevo", _DISCONNECT, 429)],
)
def test_failed_commit_is_not_acknowledged(
    provider: str, failure: str, status: int, receiver: ApiClient, api_connection: psycopg.Connection[Any]
) -> None:
    bounce = build_notification(provider, HARD, uuid4().hex, f"commit-{provider}@example.com")
    api_connection.execute(
        f"""CREATE FUNCTION fail_commit() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER AS $$BEGIN {failure}; END$$;
        CREATE CONSTRAINT TRIGGER fail_commit AFTER INSERT ON email_feedback INITIALLY DEFERRED
        FOR EACH ROW EXECUTE FUNCTION fail_commit()"""
    )
    try:
        assert post(receiver, provider, bounce).status == status
    finally:
        api_connection.execute("DROP FUNCTION fail_commit CASCADE")
    assert post(receiver, provider, bounce).json["stored"] == 1


def test_named_providers_and_plugins_use_their_own_format(
    api_database: str,
    api_connection: psycopg.Connection[Any],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    request: pytest.FixtureRequest,
) -> None:
    (tmp_path / "pigeon_post.py").write_text(
        "from outbox_mail.mail.feedback.model import Feedback, FeedbackKind\n"
        "from outbox_mail.mail.providers.memory import MemoryProvider\n"
        "class PigeonProvider(MemoryProvider):\n"
        "    def parse_feedback(self, notification):\n"
        "        yield Feedback(event_key='1', kind=FeedbackKind.HARD_BOUNCE, recipient=notification['lost'])\n"
    )
    info = tmp_path / "pigeon_post-1.0.dist-info"
    info.mkdir()
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: pigeon-post\nVersion: 1.0\n")
    (info / "entry_points.txt").write_text("[outbox_mail.providers]\npigeon = pigeon_post:PigeonProvider.from_url\n")
    (tmp_path / "providers.toml").write_text(
        'providers.main.url = "brevo://key@"\nproviders.coop.url = "pigeon:"\nproviders.mailgun.url = "smtp://127.0.0.1"\n'
    )
    secret = SECRETS["brevo"]
    (tmp_path / "tokens.toml").touch()
    settings = {
        "OUTBOX_MAIL_API_TOKENS": str(tmp_path / "tokens.toml"),
        "OUTBOX_MAIL_PROVIDERS": str(tmp_path / "providers.toml"),
        "OUTBOX_MAIL_FEEDBACK_SECRETS": f"main:{secret},coop:{secret},mailgun:{secret}",
    }
    monkeypatch.syspath_prepend(tmp_path)
    request.addfinalizer(lambda: sys.modules.pop("pigeon_post", None))
    with run_api_in_thread(api_database, tmp_path, **settings) as api:
        assert post(api, "main", build_notification("brevo", HARD, "n1", "n@example.com"), secret).json["stored"] == 1
        bounce = build_notification("mailgun", HARD, "n2", "n@example.com")
        assert post(api, "mailgun", bounce, secret).json["stored"] == 1
        receipt = post(api, "coop", [{}, {"lost": "n@example.com"}], secret).json
    assert receipt == {"stored": 1, "duplicates": 0, "invalid": 1}


@pytest.mark.parametrize(
    ("name", "expected"), [("postmak", "no provider"), ("smtp", "no feedback"), ("resend", "whsec_")]
)
def test_unusable_secret_stops_the_api(
    name: str, expected: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("OUTBOX_MAIL_DATABASE_URL", "postgresql:///unused")
    monkeypatch.setenv("OUTBOX_MAIL_PROVIDER_URL", "smtp://127.0.0.1")
    monkeypatch.setenv("OUTBOX_MAIL_FEEDBACK_SECRETS", f"{name}:a-sufficiently-long-secret")
    assert main(["--port=0"]) == 2
    error = capsys.readouterr().err
    assert f"OUTBOX_MAIL_FEEDBACK_SECRETS: {name}: " in error
    assert expected in error
    assert "sufficiently" not in error
