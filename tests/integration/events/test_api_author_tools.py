"""``outbox-mail events preview`` and ``run_api_function()`` run a destination's function without sending anything."""

import httpx2
import pytest

from outbox_mail import emit
from outbox_mail.testing.api_functions import run_api_function
from tests.support.api_destinations import server
from tests.support.commands import InProcessRunner

__all__ = ["server"]

MODULE = """
import os

def login(client):
    raise AssertionError("a preview must not log in")

def send(event, client):
    print("debugging output")
    if event.may_be_duplicate:
        client.get("orders", params={"ref": event.remote_id, "api_key": "literal-secret"})
    for (type_, id_), remote_id in event.related_remote_ids.items():
        client.get(f"{type_}/{id_}/{remote_id}")
    body = {"total": event.data["total"], "parent": event.remote_id, "pin": os.environ["ERP_PASSWORD"]}
    return client.post("orders", json=body).json()["id"]
"""
FILE = """
[destinations.erp]
events = ["*"]
url = "{url}/api/"
allow = ["127.0.0.1"]
call = "shop_erp:send"
login = "shop_erp:login"
headers = {{ X-Tenant = "env:TENANT" }}
oauth = {{ token_url = "{url}/token", client_id = "shop", client_secret = "env:TENANT" }}

[destinations.sdk]
events = ["*"]
call = "shop_erp:send"
"""
SAMPLE = ("--type", "order.placed", "--entity", "order:42", "--data", '{"total": 5}')
ORDER = {"type": "order.placed", "entity": ("order", 42), "data": {"total": 5}}


@pytest.fixture
def preview(server, tmp_path, monkeypatch):
    (tmp_path / "shop_erp.py").write_text(MODULE)
    (tmp_path / "destinations.toml").write_text(FILE.format(url=server.url))
    monkeypatch.chdir(tmp_path)
    run = InProcessRunner(
        OUTBOX_MAIL_DESTINATIONS="destinations.toml", TENANT="tenant-secret", ERP_PASSWORD="pin-secret"
    )
    yield lambda *arguments, **settings: run("events", "preview", *arguments, **settings)
    assert server.connections == 0


def test_preview_shows_masked_requests(preview, server) -> None:
    responses = ("--response", "200 []", "--response", '{"status": 201, "json": {"id": "SO-7"}}')
    result = preview("erp", *SAMPLE, "--may-be-duplicate", "--remote-id", "SO-1", *responses)

    assert result.code == 0
    for line in (
        f"GET {server.url}/api/orders?ref=SO-1&api_key=***",
        f"POST {server.url}/api/orders",
        "Authorization: ***",
        "X-Tenant: ***",
        '{"total":5,"parent":"SO-1","pin":"***"}',
        "Remote id: SO-7",
    ):
        assert line in result.out.splitlines()
    assert "secret" not in result.out + result.err


def test_preview_of_a_sample_event_takes_related_ids(preview, server) -> None:
    result = preview("erp", *SAMPLE, "--related", "customer:7=C-7", "--related", "product:a:1=UA==")

    assert f"GET {server.url}/api/customer/7/C-7" in result.out.splitlines()
    assert f"GET {server.url}/api/product/a:1/UA==" in result.out.splitlines()


def test_preview_of_a_stored_event_uses_the_stored_remote_id(preview, connection, database_url) -> None:
    emit(connection, "order.placed", {"total": 9}, entity=("order", 42))
    [(event_id,)] = connection.execute("SELECT id::text FROM outbox_events")
    connection.execute(
        """INSERT INTO outbox_event_remote_ids (entity_type, entity_id, destination, remote_id, seq)
            VALUES ('order', '42', 'erp', 'SO-3', 1)"""
    )

    result = preview("erp", event_id, "--json", OUTBOX_MAIL_DATABASE_URL=database_url)

    assert result.code == 1
    assert result.json["outcome"] == "retry"
    assert result.json["error_code"] == "function_error"
    assert [request["body"] for request in result.json["requests"]] == ['{"total":9,"parent":"SO-3","pin":"***"}']

    connection.execute("UPDATE outbox_event_remote_ids SET stale = true")
    stale = preview("erp", event_id, OUTBOX_MAIL_DATABASE_URL=database_url)
    assert "SO-3" not in stale.out
    assert "remote id is stale" in stale.err

    connection.execute("UPDATE outbox_events SET data = NULL")
    erased = preview("erp", event_id, OUTBOX_MAIL_DATABASE_URL=database_url)
    assert erased.code == 1
    assert "erased" in erased.err


@pytest.mark.parametrize(
    ("arguments", "code", "message"),
    [
        (("sdk", *SAMPLE), 2, "cannot be previewed"),
        (("erb", *SAMPLE), 1, "Did you mean erp?"),
        (("erp",), 2, "exactly one event"),
        (("erp", *SAMPLE, "--response", "fine"), 2, "not a valid response"),
        (("erp", *SAMPLE[:-1], "{"), 2, "not valid JSON"),
        (("erp", *SAMPLE, "--related", "customer:7"), 2, "customer:7=C-7"),
        (("erp", *SAMPLE, "--related", "customer=C-7"), 2, "customer:7=C-7"),
    ],
)
def test_preview_rejects_invalid_arguments(arguments, code, message, preview) -> None:
    result = preview(*arguments)
    assert result.code == code
    assert message in result.err
    assert "debugging" not in result.err


def create(event, client):
    return client.post("orders", json=event.data).json()["id"]


@pytest.mark.parametrize(
    ("response", "at_most_once", "outcome"),
    [
        (httpx2.Response(201, json={"id": 7}), False, "sent"),
        (httpx2.Response(422), False, "failed"),
        (httpx2.Response(400), False, "wait"),
        (httpx2.Response(404), False, "wait"),
        (httpx2.Response(412), False, "retry"),
        (httpx2.Response(429), False, "wait"),
        (httpx2.ConnectError("down"), True, "wait"),
        (httpx2.ReadTimeout("lost"), False, "retry"),
        (httpx2.ReadTimeout("lost"), True, "failed"),
    ],
)
def test_scripted_responses_determine_the_outcome(response, at_most_once, outcome, outbox_run_api_function) -> None:
    result = outbox_run_api_function(create, **ORDER, responses=[response], at_most_once=at_most_once)
    assert result.outcome == outcome
    assert result.remote_id == ("7" if outcome == "sent" else None)
    assert [str(request.url) for request in result.requests] == ["https://api.example/orders"]


def test_scripted_login_is_renewed() -> None:
    def login(client):
        client.headers["X-Token"] = client.get("login").text

    responses = [httpx2.Response(200, text="a"), httpx2.Response(401), httpx2.Response(200, text="b")]
    result = run_api_function(
        create, **ORDER, login=login, responses=[*responses, httpx2.Response(201, json={"id": 7})]
    )
    assert [request.headers.get("X-Token") for request in result.requests] == [None, "a", None, "b"]


def test_script_must_match_the_requests() -> None:
    with pytest.raises(AssertionError, match="No response is left for POST"):
        run_api_function(create, **ORDER)
    with pytest.raises(AssertionError, match="1 response unused"):
        run_api_function(create, **ORDER, responses=[httpx2.Response(422), httpx2.Response(200)])


def test_preview_reports_an_exception_without_a_log_line(preview) -> None:
    result = preview("erp", *SAMPLE)
    assert "the function raised KeyError" in result.out
    assert result.err == "debugging output\n"


def test_preview_warns_about_a_type_without_a_subscription(preview, tmp_path) -> None:
    assert "does not subscribe" not in preview("erp", *SAMPLE).err
    file = tmp_path / "destinations.toml"
    file.write_text(file.read_text().replace('["*"]', '["invoice.*"]', 1))

    assert "erp does not subscribe to order." in preview("erp", *SAMPLE).err


def test_preview_warns_that_a_wildcard_does_not_receive_a_failure_event(preview) -> None:
    result = preview("erp", "--type", "mail.failed", "--entity", "outbox_mail.failure:1")

    assert "erp does not subscribe to mail.failed" in result.err
