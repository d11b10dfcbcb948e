"""Event status, the Location header and ordering keys that are scoped to a token."""

from uuid import uuid4

import pytest

from outbox_mail import emit
from outbox_mail.api.openapi import build_openapi_document
from tests.support.api_client import ApiClient

EVENT = {"type": "order.paid", "data": {"card": "private"}, "entity": ["order", "status"]}


@pytest.mark.quick
def test_event_status_shows_each_destination_without_content(api: ApiClient, api_connection) -> None:
    id_ = api("POST", "/events", EVENT).json["id"]
    assert api("GET", f"/events/{id_}").json["deliveries"] == []
    api_connection.execute(
        """INSERT INTO outbox_event_deliveries (event_id, destination, type, status, failed_at, error_code,
            error_message) VALUES (%s, 'erp', 'order.paid', 'FAILED', now(), 'http_422', 'card private')""",
        [id_],
    )

    answer = api("GET", f"/events/{id_}")

    [delivery] = answer.json["deliveries"]
    assert delivery["destination"] == "erp"
    assert delivery["status"] == "FAILED"
    assert delivery["error_code"] == "http_422"
    assert delivery["state"] == "failed"
    assert "private" not in answer.text


def test_event_names_its_related_entities(api: ApiClient, api_connection) -> None:
    id_ = api("POST", "/events", EVENT | {"after": [["customer", 7]]}).json["id"]
    rejected = api("POST", "/events", EVENT | {"after": ["customer", 7]})

    [(related,)] = api_connection.execute("SELECT related_entities FROM outbox_events WHERE id = %s", [id_])
    assert related == ["customer:7"]
    assert rejected.status == 422
    assert rejected.json["field"] == "after[0]"


def test_event_requires_entities_and_replaces_and_retries_types(api: ApiClient, api_connection) -> None:
    options = {"requires": [["customer", 7]], "replaces": ["order.placed"], "retries": ["order.paid"]}
    id_ = api("POST", "/events", EVENT | options).json["id"]

    query = "SELECT required_entities, replaced_types, retried_types FROM outbox_events WHERE id = %s"
    assert api_connection.execute(query, [id_]).fetchall() == [(["customer:7"], ["order.placed"], ["order.paid"])]


@pytest.mark.parametrize("option", ["replaces", "retries"])
@pytest.mark.parametrize(
    ("types", "status", "index"), [(["salary.paid"], 403, "[0]"), (["order.*"], 422, "[0]"), ("order.placed", 422, "")]
)
def test_event_lists_only_exact_types_that_its_token_may_emit(
    api: ApiClient, option: str, types: object, status: int, index: str
) -> None:
    answer = api("POST", "/events", EVENT | {option: types})

    assert (answer.status, answer.json["field"]) == (status, option + index)


def test_event_status_needs_permission_for_the_type(api: ApiClient, api_connection) -> None:
    own = api("POST", "/events", EVENT).json["id"]
    other = emit(api_connection, "salary.paid", {}, entity=("employee", 1))

    assert api("GET", f"/events/{own}", token=None).status == 401
    assert api("GET", f"/events/{own}", token="of billing").status == 404
    assert [api("GET", f"/events/{id_}").status for id_ in (own, other, uuid4(), "x")] == [200, 404, 404, 404]


@pytest.mark.parametrize(
    ("header", "prefix"),
    [
        ("", ""),
        ("/", ""),
        ("/mail", "/mail"),
        ("/api/v1.2/", "/api/v1.2"),
        *((invalid, "") for invalid in ("//shop.example", "https://shop.example", "/\\shop.example", "/..", "/a?b")),
    ],
)
def test_location_starts_with_a_valid_forwarded_prefix(api: ApiClient, header: str, prefix: str) -> None:
    email = {"to": "ayse@example.com", "template": "HELLO", "parameters": {"name": "Ayşe"}}
    for path, body in (("/messages", email), ("/events", EVENT)):
        answer = api("POST", path, body, X_Forwarded_Prefix=header)
        assert answer.headers["Location"] == f"{prefix}{path}/{answer.json['id']}"


def test_ordering_keys_are_shared_unless_the_token_scopes_them(api: ApiClient, api_connection) -> None:
    ids = [api.post_email(f"of {name}", ordering_key="shared").json["id"] for name in ("shop", "billing", "scoped")]

    query = "SELECT ordering_key FROM email_messages WHERE id = %s"
    keys = [api_connection.execute(query, [id_]).fetchone()[0] for id_ in ids]
    assert keys == ["shared", "shared", "api:scoped:shared"]
    assert api.post_email("of scoped").status == 202
    for invalid in ("", "x" * 5000):
        assert api.post_email("of scoped", ordering_key=invalid).json["field"] == "ordering_key"


def test_every_operation_has_a_unique_id() -> None:
    paths = build_openapi_document()["paths"].values()
    ids = [operation["operationId"] for methods in paths for operation in methods.values()]
    assert len(set(ids)) == len(ids) == 9


def test_event_has_an_account(api: ApiClient, api_connection) -> None:
    id_ = api("POST", "/events", EVENT | {"account": 42}).json["id"]

    assert api_connection.execute("SELECT account FROM outbox_events WHERE id = %s", [id_]).fetchall() == [("42",)]
    for account in ("a/b", True):
        rejected = api("POST", "/events", EVENT | {"account": account})
        assert (rejected.status, rejected.json["field"]) == (422, "account")
