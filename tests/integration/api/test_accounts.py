"""An ``Account`` over HTTP. The server has the ``outbox_api`` role."""

from uuid import uuid4

import pytest

from outbox_mail import set_current_account_function


@pytest.fixture
def accounts():
    """Two accounts that no other test uses."""
    return uuid4().hex, uuid4().hex


def list_ids(api, query, token="of shop"):
    page = api("GET", f"/messages?{query}", token=token).json
    return [each["id"] for each in page["messages"]], page["truncated"]


def test_accounts_have_their_own_emails(api, accounts):
    acme, bolt = accounts
    names = {"entity": ["order", 17], "idempotency_key": "order:17", "tags": ["spring"]}
    own, other = [api.post_email(**names, account={"id": each}).json["id"] for each in accounts]
    newer = api.post_email(account={"id": acme}).json["id"]

    [listed] = api("GET", f"/messages?entity=order:17&account={acme}").json["messages"]
    assert (listed["id"], listed["entity"], listed["idempotency_key"]) == (own, ["order", "17"], "order:17")
    assert "u001f" not in str(api("GET", f"/messages/{own}").json).replace("x1f", "u001f")
    assert [api("GET", f"/messages/{own}?account={each}").status for each in accounts] == [200, 404]
    assert list_ids(api, f"account={acme}&limit=1") == ([newer], True)
    assert list_ids(api, f"account={acme}&limit=1&before={newer}") == ([own], False)
    assert list_ids(api, f"account={bolt}&tag=spring") == ([other], False)
    assert api("POST", "/messages/cancel", {"id": other, "account": {"id": acme}}).json["cancelled"] == []
    assert api("POST", "/messages/cancel", {"account": {"id": acme}}).status == 422
    assert api("POST", "/messages/cancel", {"tag": "spring", "account": {"id": acme}}).json["cancelled"] == [own]


def test_tag_selects_the_emails_of_accounts_only_with_all_accounts(api, accounts):
    tag = uuid4().hex
    acme, bolt, own = [api.post_email(tags=[tag], account=each).json["id"] for each in (*accounts, None)]

    assert list_ids(api, f"tag={tag}") == ([own], False)
    assert list_ids(api, f"tag={tag}&all_accounts=true") == ([own, bolt, acme], False)
    assert api("POST", "/messages/cancel", {"tag": tag}).json["cancelled"] == [own]
    assert api("POST", "/messages/cancel", {"tag": tag, "all_accounts": True, "account": 0}).status == 422
    assert api("POST", "/messages/cancel", {"tag": tag, "all_accounts": True}).json["cancelled"] == [acme, bolt]


def test_token_neither_lists_nor_cancels_another_clients_emails(api, api_connection, accounts):
    acme, _ = accounts
    id_ = api.post_email(tags=["spring"], account={"id": acme}).json["id"]
    api_connection.execute("UPDATE email_messages SET tags = '{spring,api:other}' WHERE id = %s", [id_])

    assert list_ids(api, f"account={acme}") == list_ids(api, f"account={acme}&tag=spring") == ([], False)
    assert api("POST", "/messages/cancel", {"tag": "spring", "account": {"id": acme}}).json["cancelled"] == []


def test_accounts_have_their_own_events(api, api_connection, accounts):
    event = {
        "type": "order.paid",
        "data": {},
        "entity": ["order", 17],
        "requires": [["buyer", 7], {"shared": ["sku", 5]}],
    }
    own, _ = [api("POST", "/events", event | {"account": {"id": each}}).json["id"] for each in accounts]

    assert [api("GET", f"/events/{own}?account={each}").status for each in accounts] == [200, 404]
    for query in ("entity=order:17&", ""):
        listed = api("GET", f"/events?{query}account={accounts[0]}").json["events"]
        assert {(each["event_id"], *each["entity"], each["sequence"]) for each in listed} == {(own, "order", "17", 1)}
    stored = api_connection.execute("SELECT required_entities FROM outbox_events WHERE id = %s", [own]).fetchone()
    assert stored == ([f"buyer:{accounts[0]}\x1f7", "sku:5"],)


@pytest.mark.parametrize(
    ("query", "field"),
    [
        ("account=a/b", "account"),
        ("account=a&limit=101", "limit"),
        ("account=a&before=1", "before"),
        ("limit=5", "entity"),
        ("tag=a&all_accounts=1", "all_accounts"),
        ("tag=a&all_accounts=true&account=a", "all_accounts"),
        ("entity=order:1&all_accounts=true", "account"),
    ],
)
def test_invalid_page_is_refused(api, query, field):
    response = api("GET", f"/messages?{query}")

    assert (response.status, response.json["field"]) == (422, field)


def test_api_never_calls_the_current_account_function(api):
    calls = []
    set_current_account_function(lambda: calls.append("called"))
    try:
        entity = ["order", uuid4().hex]
        id_ = api.post_email(entity=entity).json["id"]
        assert "id" in api("POST", "/events", {"type": "order.paid", "data": {}, "entity": entity}).json
        [listed] = api("GET", f"/messages?entity={':'.join(entity)}").json["messages"]
        assert api("GET", f"/events?entity={':'.join(entity)}").status == 200
        assert api("POST", "/messages/cancel", {"id": id_}).json["cancelled"] == [id_]
    finally:
        set_current_account_function(None)

    assert calls == []
    assert listed.keys().isdisjoint({"account", "to"})
