"""Two tenants use equal keys and entities through every interface, and each gets and sees only its own."""

import json
from contextlib import ExitStack
from uuid import UUID

import pytest
from django.core.mail import EmailMessage
from django.db import connections

from outbox_mail import Account, cancel, emit, enqueue, get_email_statuses, get_event_statuses
from outbox_mail.django import EmailBackend, email_options
from outbox_mail.operations.auth.api_tokens import hash_token
from tests.support.account_programs import Platform
from tests.support.api_client import run_api
from tests.support.handles import django_connection
from tests.support.logins import build_role_url

TENANTS = ("acme", "bolt")
ORDER = ("order", 17)
TOKENS = f"""
[tokens.shop]
hashes = ["{hash_token("of shop")}"]
templates = ["outbox_mail/plain"]
events = ["order.*"]
"""


def build_email(tenant):
    return {"to": f"ada@{tenant}.example", "subject": "Hello", "text": "Hello", "entity": ORDER, "tags": ["spring"]}


def build_event(tenant):
    return {"type": "order.saved", "data": {"shop": tenant}, "entity": ORDER}


class Python:
    def __init__(self, connection, wrap):
        self.connection, self.wrap = connection, wrap

    def enqueue(self, tenant, key):
        return enqueue(self.connection, **build_email(tenant), idempotency_key=key, account=self.wrap(tenant))

    def emit(self, tenant, key):
        return emit(self.connection, **build_event(tenant), idempotency_key=key, account=self.wrap(tenant))

    def read(self, tenant):
        return read_statuses(self.connection, account=self.wrap(tenant))

    def cancel(self, tenant):
        return cancel(self.connection, entity=ORDER, account=self.wrap(tenant)).cancelled


class Django(Python):
    def enqueue(self, tenant, key):
        message = EmailMessage("Hello", "Hello", "shop@example.com", [f"ada@{tenant}.example"])
        message.outbox_options = {"idempotency_key": key, "entity": ORDER, "tags": ["spring"]}
        with email_options(account=self.wrap(tenant)):
            EmailBackend(sensitive=False).send_messages([message])
            [status] = get_email_statuses(self.connection, idempotency_keys=[key])
        return status.id

    def read(self, tenant):
        with email_options(account=self.wrap(tenant)):
            return read_statuses(self.connection)

    def cancel(self, tenant):
        with email_options(account=self.wrap(tenant)):
            return cancel(self.connection, tag="spring").cancelled


class Http:
    def __init__(self, api, wrap):
        self.api, self.wrap = api, wrap

    def enqueue(self, tenant, key):
        return UUID(self._post("/messages", tenant, **build_email(tenant), idempotency_key=key)["id"])

    def emit(self, tenant, key):
        return UUID(self._post("/events", tenant, **build_event(tenant), idempotency_key=key)["id"])

    def read(self, tenant):
        emails = self.api("GET", f"/messages?entity=order:17&account={tenant}").json["messages"]
        events = self.api("GET", f"/events?entity=order:17&account={tenant}").json["events"]
        return {UUID(each["id"]) for each in emails}, {UUID(each["event_id"]) for each in events}

    def cancel(self, tenant):
        return list(map(UUID, self._post("/messages/cancel", tenant, entity=ORDER)["cancelled"]))

    def _post(self, path, tenant, **body):
        return self.api("POST", path, body | {"account": self.wrap(tenant)}).json


class Sql:
    def __init__(self, connection):
        self.connection = connection

    def enqueue(self, tenant, key):
        self.connection.execute(
            """INSERT INTO outbox_mail.email_messages
                ("to", template, parameters, account, entity_type, entity_id, idempotency_key, tags)
            VALUES (%s, 'outbox_mail/plain', '{"subject": "Hello", "text": "Hello"}', %s, 'order', %s, %s, '{spring}')
            ON CONFLICT DO NOTHING""",
            [[f"ada@{tenant}.example"], tenant, f"{tenant}\x1f17", f"{tenant}\x1f{key}"],
        )
        [status] = get_email_statuses(self.connection, idempotency_keys=[key], account=tenant)
        return status.id

    def emit(self, tenant, key):
        [(id_,)] = self.connection.execute(
            """WITH entity AS (
                INSERT INTO outbox_mail.outbox_event_entities AS e (entity_type, entity_id, last_seq)
                VALUES ('order', %s, 1) ON CONFLICT (entity_type, entity_id) DO UPDATE SET last_seq = e.last_seq + 1
                RETURNING entity_type, entity_id, last_seq)
            INSERT INTO outbox_mail.outbox_events
                (id, type, entity_type, entity_id, seq, data, account, idempotency_key)
            SELECT gen_random_uuid(), 'order.saved', entity_type, entity_id, last_seq, '{}', %s, %s FROM entity
            RETURNING id""",
            [f"{tenant}\x1f17", tenant, f"{tenant}\x1f{key}"],
        )
        return id_

    def cancel(self, tenant):
        selector = "entity_type => 'order', entity_id => '17', account => %s"
        query = f"SELECT message_id FROM outbox_mail.outbox_cancel_emails_v3({selector}) WHERE cancelled"
        return [id_ for (id_,) in self.connection.execute(query, [tenant])]


class Commands:
    def __init__(self, run):
        self.run = run

    def read(self, tenant):
        emails = self._run(tenant, "list")["messages"]
        events = self._run(tenant, "events", "list")["messages"]
        return {UUID(each["id"]) for each in emails}, {UUID(each["event_id"]) for each in events}

    def cancel(self, tenant):
        return list(map(UUID, self._run(tenant, "cancel", "--reason", "test", "--yes")["done"]))

    def _run(self, tenant, *arguments):
        return json.loads(self.run(*arguments, "--entity", "order:17", "--account", tenant, "--json").out)


def read_statuses(connection, **account):
    emails = get_email_statuses(connection, entities=[ORDER], **account)
    events = get_event_statuses(connection, entities=[ORDER], **account)
    return {each.id for each in emails}, {each.event_id for each in events}


@pytest.fixture
def platform(database_url, tmp_path):
    with Platform(database_url, tmp_path) as platform:
        yield platform


@pytest.fixture
def interfaces(platform, database_url, tmp_path):
    (tmp_path / "tokens.toml").write_text(TOKENS)
    (tmp_path / "templates").mkdir()
    settings = {"OUTBOX_MAIL_API_TOKENS": str(tmp_path / "tokens.toml"), "OUTBOX_MAIL_DEFAULT_SENDER": "a@example.com"}
    with ExitStack() as stack:
        api = stack.enter_context(run_api(build_role_url("api", database_url), tmp_path, **settings))
        assert api.address.hostname == "127.0.0.1", api.log.read_text()
        connections["default"] = django = stack.enter_context(
            django_connection(build_role_url("producer", database_url))
        )
        stack.callback(connections.__delitem__, "default")
        django.set_autocommit(True)
        yield {
            "python": [Python(platform.producer, wrap) for wrap in (str, Account)],
            "django": [Django(django, wrap) for wrap in (str, Account)],
            "http": [Http(api, wrap) for wrap in (str, lambda tenant: {"id": tenant})],
            "sql": [Sql(platform.producer)],
            "commands": [Commands(platform.run)],
        }


def test_each_tenant_gets_and_sees_only_its_own(platform, interfaces):
    emails, events = ({tenant: {} for tenant in TENANTS} for _ in range(2))
    for name in ("python", "django", "http", "sql"):
        for tenant in TENANTS:
            # The second way to name the tenant repeats the request.
            [emails[tenant][name]] = {each.enqueue(tenant, name) for each in interfaces[name]}
            [events[tenant][name]] = {each.emit(tenant, name) for each in interfaces[name]}

    for tenant in TENANTS:
        platform.run_step(tenant, "deliver", 0)

    recipients = [email.recipients[0] for email in platform.smtp.accepted]
    assert recipients == ["ada@acme.example"] * 4 + ["ada@bolt.example"] * 4
    for tenant in TENANTS:
        # The ERP creates each tenant's order, and then gets that order's id.
        received = [json.loads(entry) for entry in platform.logs[tenant][:4]]
        assert [remote_id for _, remote_id, _ in received] == [None] + [f"{tenant}-order"] * 3
        assert [json.loads(body)["subjectsequence"] for body, _, _ in received] == ["1", "2", "3", "4"]
        own_emails, own_events = set(emails[tenant].values()), set(events[tenant].values())
        for reader in (*interfaces["python"], *interfaces["django"], *interfaces["commands"]):
            assert reader.read(tenant) == (own_emails, own_events)
        # A token sees only the emails that it enqueued.
        assert interfaces["http"][0].read(tenant) == ({emails[tenant]["http"]}, own_events)
    assert read_statuses(platform.producer) == (set(), set())
    assert get_email_statuses(platform.producer, tag="spring") == []

    for number, interface in enumerate(each for ways in interfaces.values() for each in ways):
        waiting = {tenant: interfaces["http"][number % 2].enqueue(tenant, f"next-{number}") for tenant in TENANTS}
        assert {tenant: interface.cancel(tenant) for tenant in TENANTS} == {
            tenant: [id_] for tenant, id_ in waiting.items()
        }
