"""The producer API over HTTP: stored rows, responses and validation errors."""

import base64
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from uuid import UUID, uuid4

import psycopg
import pytest
from psycopg.rows import dict_row
from pydantic import BaseModel

from outbox_mail import EventRequest, MessageRequest
from outbox_mail.api.__main__ import main
from outbox_mail.api.request_models import Event, Message
from outbox_mail.constants import ORDERING_HOLD_ID
from outbox_mail.operations.auth.api_tokens import hash_token
from outbox_mail.operations.doctor import CheckResult, configuration
from outbox_mail.operations.holds import pause_resume
from outbox_mail.operations.holds.scope import HoldScope
from outbox_mail.settings import load_settings
from tests.support.api_client import ApiClient, ApiResponse
from tests.support.api_thread import run_api_in_thread
from tests.support.database_urls import reserve_refusing_url
from tests.support.logins import build_role_url
from tests.support.read_only import make_database_read_only

Connection = psycopg.Connection[Any]


def fetch_row(api_connection: Connection, answer: ApiResponse, columns: str = "*") -> Any:
    assert answer.status == 202, answer.text
    return api_connection.execute(
        f"SELECT {columns} FROM email_messages WHERE id = %s".encode(), [answer.json["id"]]
    ).fetchone()


@pytest.mark.quick
def test_accepted_email_is_committed(api: ApiClient, api_connection: Connection) -> None:
    answer = api.post_email(
        to=[{"name": "Yılmaz, Ayşe", "address": "ayse@example.com"}, "b@example.com"],
        cc="Can <c@example.com>",
        sender={"name": "Shop", "address": "shop@example.com"},
        locale="tr-TR",
        headers={"X-Campaign": "spring"},
        send_at="2199-07-01T09:30:00+03:00",
        ordering_key="order-42",
        tags=["spring"],
        entity=["order", 42],
    )

    assert answer.status == 202, answer.text
    query = "SELECT * FROM email_messages WHERE id = %s"
    row = api_connection.cursor(row_factory=dict_row).execute(query, [answer.json["id"]]).fetchone()
    assert row["to"] == ['"Yılmaz, Ayşe" <ayse@example.com>', "b@example.com"]
    assert row["cc"] == ["Can <c@example.com>"]
    assert row["sender"] == "Shop <shop@example.com>"
    assert row["parameters"] == {"name": "Ayşe"}
    assert row["locale"] == "tr-TR"
    assert row["headers"] == {"X-Campaign": "spring"}
    assert row["send_at"] == datetime(2199, 7, 1, 6, 30, tzinfo=UTC)
    assert row["ordering_key"] == "order-42"
    assert row["tags"] == ["spring", "api:shop"]
    assert row["entity_id"] == "42"
    assert row["expires_at"] is not None  # from the template manifest
    assert row["status"] == "PENDING"
    assert answer.headers["Location"] == f"/messages/{answer.json['id']}"


@pytest.mark.quick
@pytest.mark.parametrize(("model", "request_"), [(Message, MessageRequest), (Event, EventRequest)])
def test_request_model_has_every_python_argument(model: type[BaseModel], request_: type) -> None:
    assert set(model.model_fields) == set(request_.__annotations__)


@pytest.mark.quick
def test_message_inherits_request_trace(api: ApiClient, api_connection: Connection) -> None:
    trace = f"00-{uuid4().hex}-{'1' * 16}-01"
    body = {"to": "a@example.com", "template": "HELLO", "parameters": {"name": "x"}}

    assert (
        fetch_row(api_connection, api("POST", "/messages", body, traceparent=trace), "trace_context")[0]["traceparent"]
        == trace
    )


@pytest.mark.quick
def test_batch_is_atomic(api: ApiClient, api_connection: Connection) -> None:
    good = {"to": "a@example.com", "template": "HELLO", "parameters": {"name": "x"}, "ordering_key": str(uuid4())}
    answer = api("POST", "/messages", [good, good])
    assert [UUID(id_).version for id_ in answer.json["ids"]] == [7, 7]

    for bad, field in ({"to": "nobody"}, "to"), ({"too": 1}, "too"), ({"parameters": {}}, "parameters.name"):
        refused = api("POST", "/messages", [good, good | bad])
        assert refused.status == 422
        assert refused.json["field"] == f"messages[1].{field}"
    found = api_connection.execute(
        "SELECT count(*) FROM email_messages WHERE ordering_key = %s", [good["ordering_key"]]
    )
    assert found.fetchone() == (2,)


@pytest.mark.parametrize(
    ("fields", "field"),
    [
        ({"template": None}, "template"),
        ({"template": "shop/HELO"}, "template"),
        ({"template": 7}, "template"),
        ({"to": None}, "to"),
        ({"to": []}, "to"),
        ({"to": 5}, "to"),
        ({"to": ["a@example.com", "nobody"]}, "to[1]"),
        ({"to": ["a@example.com", {"adress": "b@example.com"}]}, "to[1].address"),
        ({"to": ["a@example.com"] * 501}, "to"),
        ({"sender": "ceo@bank.example"}, "sender"),
        ({"prioritty": 1}, "prioritty"),
        ({"priority": 4}, "priority"),
        ({"priority": "1"}, "priority"),
        ({"priority": True}, "priority"),
        ({"parameters": {}}, "parameters.name"),
        ({"parameters": []}, "parameters"),
        ({"send_at": "tomorrow"}, "send_at"),
        ({"send_at": 1767225600}, "send_at"),
        ({"send_at": "2199-07-01T09:30:00"}, "send_at"),
        ({"expires_at": "2001-07-01T09:30:00Z"}, "expires_at"),
        ({"entity": ["order", None]}, "entity[1]"),
        ({"entity": "order"}, "entity"),
        ({"tags": ["api:billing"]}, "tags[0]"),
        ({"tags": [""]}, "tags[0]"),
        ({"schema_version": 0}, "schema_version"),
        ({"headers": {"X-A": "a\r\nBcc: b@example.com"}}, "headers['X-A']"),
        ({"idempotency_key": "x" * 201}, "idempotency_key"),
        ({"idempotency_key": "order-undefined-confirmed"}, "idempotency_key"),
        ({"idempotency_key": "order-undefined-ada@example.com"}, "idempotency_key"),
        ({"idempotency_key": "order-null"}, "idempotency_key"),
        ({"idempotency_key": "order-None-confirmed"}, "idempotency_key"),
        ({"attachments": [{"filename": 7, "content": ""}]}, "attachments[0].filename"),
        ({"attachments": [{"filename": "a.txt", "content": "?"}]}, "attachments[0].content"),
        ({"attachments": [{"filename": "a.txt"}]}, "attachments[0]"),
    ],
    ids=str,
)
def test_validation_error_names_field(api: ApiClient, fields: dict[str, Any], field: str) -> None:
    refused = api.post_email(**fields)

    assert refused.status == 422
    assert refused.json["field"] == field
    assert refused.json["detail"].startswith(f"{field}: ")


def test_type_error_describes_field(api: ApiClient) -> None:
    refused = api.post_email(priority="urgent")

    assert refused.json["detail"].startswith("priority: Input should be a valid integer. The delivery priority")


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_byte_order_mark_is_accepted(api: ApiClient, api_connection: Connection, encoding: str) -> None:
    text = '{"to": "ayse@example.com", "template": "HELLO", "parameters": {"name": "Şirin"}}'

    assert fetch_row(api_connection, api("POST", "/messages", text.encode(encoding)), "parameters") == (
        {"name": "Şirin"},
    )


@pytest.mark.parametrize(
    "headers",
    [
        {"Content-Type": "application/x-www-form-urlencoded"},
        {"Content-Type": "application/json; charset=iso-8859-9"},
        {"Content-Encoding": "gzip"},
    ],
    ids=str,
)
def test_unsupported_media_type_is_rejected(api: ApiClient, headers: dict[str, str]) -> None:
    assert api("POST", "/messages", b"{}", **headers).status == 415


def test_repeated_request_returns_original_id(api: ApiClient, api_connection: Connection) -> None:
    key = str(uuid4())
    body = {"to": "ayse@example.com", "template": "HELLO", "parameters": {"name": "x"}}
    first = api("POST", "/messages", body, Idempotency_Key=key)

    again = api("POST", "/messages", body, Idempotency_Key=f'"{key}"')  # quoted, as in the IETF draft
    assert again.json == first.json == api.post_email(idempotency_key=key).json

    other = api("POST", "/messages", body | {"to": "b@example.com"}, Idempotency_Key=key)
    assert other.status == 422
    assert other.json["field"] == "idempotency_key"
    assert other.json["earlier_id"] == first.json["id"]
    # Idempotency keys are scoped to the token.
    assert api.post_email("of billing", idempotency_key=key).json["id"] != first.json["id"]


def test_conflicting_idempotency_keys_are_rejected(api: ApiClient) -> None:
    body = {"to": "ayse@example.com", "template": "HELLO", "idempotency_key": "a"}

    for own in ("a", ["a"]):
        refused = api("POST", "/messages", body | {"idempotency_key": own}, Idempotency_Key="b")
        assert refused.status == 422
        assert refused.json["field"] == "idempotency_key"
    assert "for each" in api("POST", "/messages", [body], Idempotency_Key="b").json["detail"]


@pytest.mark.parametrize(
    ("path", "model", "asked"),
    [
        ("/messages", Message, {"to": "ayse@example.com", "template": "HELLO", "parameters": {"name": "x"}}),
        ("/events", Event, {"type": "order.paid", "data": {}, "entity": ["order", 1]}),
    ],
)
def test_null_equals_omitted_field(api: ApiClient, path: str, model: type[BaseModel], asked: dict[str, Any]) -> None:
    key = str(uuid4())
    first = api("POST", path, asked, Idempotency_Key=key)

    again = api("POST", path, dict.fromkeys(model.model_fields) | asked, Idempotency_Key=key)

    assert again.status == 202
    assert again.json == first.json


def test_constraint_violation_is_not_retryable(api: ApiClient, api_connection: Connection) -> None:
    api_connection.execute("ALTER TABLE email_messages ADD CONSTRAINT own CHECK (locale <> 'tlh')")
    try:
        assert api.post_email(locale="tlh").status == 500
    finally:
        api_connection.execute("ALTER TABLE email_messages DROP CONSTRAINT own")


def test_token_permissions_are_enforced(api: ApiClient, folder: Path) -> None:
    event = {"type": "invoice.paid", "data": {}, "entity": ["invoice", 1]}

    assert api.post_email("of shop, its next one", template="shop/HELLO").status == 202
    for answer, field in (
        (api.post_email(template="OTHER"), "template"),
        (api.post_email("of billing", template="outbox_mail/ready_made"), "template"),
        (api("POST", "/events", event), "type"),
        (api("POST", "/events", event, token="of billing"), "type"),
        (api.post_email("of billing", attachments=[{"filename": "a.txt", "content": ""}]), "attachments[0]"),
        (
            api.post_email(attachments=[{"filename": "a.txt", "storage_ref": f"file://{folder}/tokens.toml"}]),
            "attachments[0].storage_ref",
        ),
    ):
        assert answer.status == 403
        assert answer.json["field"] == field


@pytest.mark.parametrize("authorization", ["", "Bearer", "Bearer of shop?", "Basic b2Ygc2hvcA==", "Bearer \xfc"])
def test_token_is_required(api: ApiClient, authorization: str) -> None:
    for method, path in (("POST", "/messages"), ("POST", "/events"), ("GET", f"/messages/{uuid4()}")):
        answer = api(method, path, token=None, Authorization=authorization)
        assert answer.status == 401
        assert answer.headers["WWW-Authenticate"] == "Bearer"


def test_status_names_the_recipient_of_a_partly_sent_email(api: ApiClient, api_connection: Connection) -> None:
    id_ = api.post_email(to=["Ayse@example.com"], bcc=["archive@example.com"]).json["id"]
    api_connection.execute(
        """UPDATE email_messages SET status = 'SENT', sent_at = now(), error_code = 'some_recipients_refused',
            outcomes = '{"Ayse@example.com": {"state": "refused", "text": "See https://lists.example/77"}}'
            WHERE id = %s""",
        [id_],
    )

    status = api("GET", f"/messages/{id_}").json

    assert status["state"] == "partly_sent"
    assert status["outcomes"]["Ayse@example.com"]["text"] == "See https://lists.example/77"


def test_caller_can_read_own_message_status(api: ApiClient, api_connection: Connection) -> None:
    id_ = api.post_email(to=["ayse@example.com", "b@example.com"]).json["id"]
    api_connection.execute(
        """UPDATE email_messages SET status = 'FAILED', failed_at = now(), error_code = 'recipients_refused',
            error_message = 'no such user ops@example.com', outcomes =
            '{"b@example.com": {"state": "refused", "code": "550"}, "ops@example.com": {"state": "refused"}}'
            WHERE id = %s""",
        [id_],
    )

    told = api("GET", f"/messages/{id_}")

    assert told.status == 200
    assert told.json["status"] == "FAILED"
    assert told.json["error_code"] == "recipients_refused"
    assert list(told.json["outcomes"]) == ["b@example.com"]
    assert not {"to", "parameters", "tags"} & told.json.keys()
    assert "ops@" not in told.text
    for path, token in ((id_, "of billing"), (str(uuid4()), "of shop"), ("1", "of shop")):
        assert api("GET", f"/messages/{path}", token=token).status == 404


def test_status_includes_wait_reason(api: ApiClient, api_connection: Connection) -> None:
    id_ = api.post_email().json["id"]
    held = pause_resume.pause(
        api_connection, HoldScope.TAG, str(uuid4()), by="ayse", reason="wrong prices, ask ops@example.com"
    )
    for hold_id, reason in (
        (held.id, "wrong prices, ask ***@example.com"),
        (ORDERING_HOLD_ID, "behind an earlier message of its ordering key"),
    ):
        api_connection.execute("UPDATE email_messages SET hold_id = %s WHERE id = %s", [hold_id, id_])
        assert api("GET", f"/messages/{id_}").json["hold"] == {"reason": reason}


def test_events_are_emitted(api: ApiClient, api_connection: Connection) -> None:
    event = {"type": "order.paid", "data": {"order": 7}, "entity": ["order", str(uuid4())], "version": 2}
    first = api("POST", "/events", event, Idempotency_Key=str(uuid4()))
    assert first.status == 202
    assert len(api("POST", "/events", [event, event]).json["ids"]) == 2

    found = api_connection.execute(
        "SELECT id::text, seq, version, data FROM outbox_events WHERE entity_id = %s ORDER BY seq", [event["entity"][1]]
    ).fetchall()
    id_, seq, version, data = found[0]
    assert id_ == first.json["id"]
    assert seq == 1
    assert version == 2
    assert data == {"order": 7}
    assert len(found) == 3
    assert api("POST", "/events", event | {"data": {"a": "x" * 1_000_000}}).json["field"] == "data"


def test_attachments_are_stored(api: ApiClient, api_connection: Connection, folder: Path) -> None:
    (folder / "files/old.txt").write_text("old")
    content = base64.b64encode(b"new").decode()
    answer = api.post_email(
        attachments=[
            {"filename": "new.txt", "content": content},
            {"filename": "old.txt", "storage_ref": f"file://{folder}/files/old.txt"},
        ]
    )

    new, old = fetch_row(api_connection, answer, "attachments")[0]
    assert Path(new["storage_ref"].removeprefix("file://")).read_bytes() == b"new"
    assert new["owned"] is True
    assert "owned" not in old


def test_rate_limit_returns_retry_after(api: ApiClient) -> None:
    answers = [api.post_email("of slow") for _ in range(2)]

    assert [answer.status for answer in answers] == [202, 429]
    assert 1 <= int(answers[1].headers["Retry-After"]) <= 50


def test_read_only_database_is_named(database_url: str, folder: Path, api_settings: dict[str, str]) -> None:
    url = build_role_url("api", database_url)
    with make_database_read_only(database_url), run_api_in_thread(url, folder, **api_settings) as api:
        responses = [api("GET", "/health", token=None), api.post_email()]

    assert [response.status for response in responses] == [503, 503]
    assert all(response.json["detail"].startswith("The database is read-only") for response in responses)


def test_public_endpoints_need_no_token(api: ApiClient) -> None:
    assert api("GET", "/health", token=None).json == {"status": "ok"}
    assert api("GET", "/openapi.json", token=None).json["openapi"] == "3.1.0"
    page = api("GET", "/", token=None)
    assert "<code>POST /messages</code>" in page.text
    assert "//" not in page.text.replace("<!doctype", "")
    assert api("GET", "/nothing").status == 404
    assert api("PUT", "/messages").status == 405


def test_log_omits_request_data(api: ApiClient) -> None:
    api.post_email(to="secret@example.com", parameters={"name": 1})
    log = api.log.read_text()

    assert "answered" in log
    for secret in ("example.com", "of shop", "Ayşe"):
        assert secret not in log


@pytest.fixture
def refusing_url() -> Iterator[str]:
    with reserve_refusing_url(password="s3cret") as url:
        yield url


def test_database_outage_returns_retry_after(folder: Path, tmp_path: Path, refusing_url: str) -> None:
    (tmp_path / "tokens.toml").write_text(f'[tokens.shop]\nhashes = ["{hash_token("of shop")}"]\nevents = "*"')
    settings = {
        "OUTBOX_MAIL_API_TOKENS": f"{tmp_path}/tokens.toml",
        "OUTBOX_MAIL_TEMPLATES": "/nowhere",  # events need no templates
        "OUTBOX_MAIL_DATABASE_TIMEOUT_SECONDS": "1",
    }
    with run_api_in_thread(refusing_url, folder, **settings) as api:
        event = api("POST", "/events", {"type": "a", "data": {}, "entity": ["order", 1]})
        for answer in (event, api("GET", "/health")):
            assert answer.status == 503
            assert answer.headers["Retry-After"] == "5"
            assert "s3cret" not in answer.text


@pytest.mark.parametrize(
    ("arguments", "file", "words"),
    [
        ([], None, "OUTBOX_MAIL_API_TOKENS"),
        (["--no-tokens", "--host=0.0.0.0"], None, "non-loopback"),
        ([], "", "no tokens are defined"),
        ([], "[tokens.shop]\ntemplates = ['*']", "hashes: is required"),
        ([], "[tokens.shop]\nhashes = ['secret']\ntemplates = ['*']", "must contain token hashes"),
        ([], f"[tokens.shop]\nhashes = ['{'0' * 64}']", "no permissions"),
        ([], f"[tokens.shop]\nhashes = ['{'0' * 64}']\ntemplate = '*'", "Did you mean templates?"),
    ],
)
def test_incomplete_configuration_fails_startup(
    folder: Path,
    tmp_path: Path,
    refusing_url: str,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    arguments: list[str],
    file: str | None,
    words: str,
) -> None:
    monkeypatch.setenv("OUTBOX_MAIL_DATABASE_URL", refusing_url)
    monkeypatch.setenv("OUTBOX_MAIL_TEMPLATES", f"{folder}/templates")
    if file is not None:
        (tmp_path / "tokens.toml").write_text(file)
        monkeypatch.setenv("OUTBOX_MAIL_API_TOKENS", f"{tmp_path}/tokens.toml")

    assert main(arguments) == 2
    assert words in capsys.readouterr().err


@pytest.mark.parametrize(
    ("name", "value"), [("OUTBOX_MAIL_PARAMETER_KEYS", "a:short"), ("OUTBOX_MAIL_SENDER_DOMAINS", "other.example")]
)
def test_startup_fails_if_no_message_could_be_accepted(
    folder: Path,
    refusing_url: str,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    name: str,
    value: str,
) -> None:
    monkeypatch.setenv("OUTBOX_MAIL_DATABASE_URL", refusing_url)
    monkeypatch.setenv("OUTBOX_MAIL_TEMPLATES", f"{folder}/templates")
    monkeypatch.setenv(name, value)
    monkeypatch.setattr("outbox_mail.api.__main__.serve_application", lambda *_, **__: pytest.fail("it has started"))

    assert main(["--no-tokens", "--port=0"]) == 2
    assert name in capsys.readouterr().err


def test_doctor_lists_tokens(folder: Path) -> None:
    stores = (f"file://{folder}/files",)
    settings = load_settings(database_url="postgresql://u@127.0.0.1/x", attachment_stores=stores)

    assert configuration.check_api(settings) == []
    for file, level, found in (
        ("tokens.toml", "ok", "billing, scoped, shop, slow"),
        ("none.toml", "problem", "not exist"),
    ):
        check = configuration.check_api(settings.model_copy(update={"api_tokens": str(folder / file)}))
        assert isinstance(check, CheckResult)
        assert check.level == level
        assert found in check.found


def test_thread_headers_are_tidied(api: ApiClient, api_connection: Connection) -> None:
    answer = api.post_email(headers={"In-Reply-To": None, "References": "<a@x.test>\r\n\t\0\ud800<b@x.test>"})

    assert fetch_row(api_connection, answer, "headers") == ({"References": "<a@x.test> <b@x.test>"},)
    assert api.post_email(headers={"X-Tag": None}).status == 422


def test_own_message_id_is_stored(api: ApiClient, api_connection: Connection) -> None:
    headers = {"Message-ID": "<comment-7@example.com>"}

    assert fetch_row(api_connection, api.post_email(headers=headers), "headers") == (headers,)
