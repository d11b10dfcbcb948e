"""A database whose outbox is in a schema that is on nobody's search path."""

import inspect
from collections.abc import Iterator

import psycopg
import pytest
import sqlalchemy as sa
from alembic.operations import Operations
from alembic.runtime.migration import MigrationContext

import outbox_mail
from outbox_mail import Account, Attachment, EventRequest, MessageRequest
from outbox_mail.alembic import upgrade
from outbox_mail.events import consumer
from outbox_mail.operations.migrate import migrate
from outbox_mail.operations.schema.version import LATEST_VERSION
from tests.support.databases import copy_database
from tests.support.handles import driver_url
from tests.support.search_path import set_default_search_path

# A reserved word, which works only if it is quoted.
SCHEMA = "order"
APPLICATION_TABLES = ("email_messages", "outbox_events")
HELLO = {"to": "ada@example.com", "template": "HELLO", "parameters": {"name": "Ada"}}
ORDER = ("order", 1)
_TEMPLATE = "separate_schema"


@pytest.fixture
def database_url(postgres, server_owner, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """Replaces the usual fixture. The role script has not run, and the application uses two of the outbox's names."""
    monkeypatch.setenv("OUTBOX_MAIL_SCHEMA", SCHEMA)
    if not server_owner("SELECT FROM pg_database WHERE datname = %s", [_TEMPLATE]):
        postgres.create_database(_TEMPLATE)
        with psycopg.connect(postgres.get_database_url(_TEMPLATE)) as connection:
            for table in APPLICATION_TABLES:
                connection.execute(f"CREATE TABLE {table} (note text)")
        migrate(postgres.get_database_url(_TEMPLATE))
    name = copy_database(server_owner, _TEMPLATE)
    set_default_search_path(postgres.get_database_url(name))
    yield postgres.get_database_url(name)
    server_owner.connected().execute(f"DROP DATABASE {name} WITH (FORCE)")


def add_second_outbox(url: str, schema: str) -> None:
    """Create another outbox, as earlier releases could, by hiding the first from ``migrate``."""
    with psycopg.connect(url, autocommit=True) as connection:
        connection.execute("ALTER TABLE outbox_mail.outbox_turns RENAME TO hidden_turns")
        connection.execute("ALTER TABLE outbox_mail.outbox_alembic_version RENAME TO hidden_version")
        migrate(url, schema=schema)
        connection.execute("ALTER TABLE outbox_mail.hidden_turns RENAME TO outbox_turns")
        connection.execute("ALTER TABLE outbox_mail.hidden_version RENAME TO outbox_alembic_version")


def reinstall_in_public(url: str) -> None:
    """Replace the outbox with one in the place that 0.9.0 used."""
    with psycopg.connect(url) as connection:
        connection.execute("DROP SCHEMA outbox_mail CASCADE")
    migrate(url, schema="public")


@consumer("separate_schema", database="FINANCE_DATABASE_URL")
def record_in_own_table(event, connection) -> None:
    """Write to the application's table, which fails if outbox-mail adds its schema to a consumer's SQL."""
    connection.execute("INSERT INTO outbox_events (note) VALUES (%s)", [event.type])


async def use_producer_api(handle, *, is_async: bool) -> None:
    """Call every producer function, with the arguments that select each of its statements."""

    async def call(name, *arguments, **options):
        result = getattr(outbox_mail, f"a{name}" if is_async else name)(handle, *arguments, **options)
        return await result if inspect.isawaitable(result) else result

    plain = await call("enqueue", **HELLO)
    keyed = await call("enqueue", **HELLO, idempotency_key="key", ordering_key="line", entity=ORDER)
    assert await call("enqueue", **HELLO, idempotency_key="key") == keyed
    await call("enqueue", **HELLO, attachments=[Attachment.from_bytes(b"1,2", filename="report.csv")])
    assert len(await call("enqueue_many", [MessageRequest(**HELLO)] * 200)) == 200
    assert len(await call("enqueue_many", [MessageRequest(**HELLO, idempotency_key=key) for key in "ab"])) == 2
    assert (await call("cancel", id=plain)).cancelled == [plain]
    assert (await call("cancel", entity=ORDER, free_sent_keys=True)).cancelled == [keyed]
    assert [status.state for status in await call("get_email_statuses", ids=[plain])] == ["cancelled"]
    assert [status.id for status in await call("get_email_statuses", entities=[ORDER], latest=True)] == [keyed]

    event = await call("emit", "order.placed", {}, entity=ORDER, idempotency_key="key", requires=[("customer", 1)])
    assert await call("emit", "order.placed", {}, entity=ORDER, idempotency_key="key") == event
    await call("emit_many", [EventRequest(type="stock.set", data={}, entity=("sku", n)) for n in range(200)])
    assert [status.event_id for status in await call("get_event_statuses", entities=[ORDER])] == [event]

    acme = Account("acme")
    own = await call("enqueue", **HELLO, tags=["news"], account=acme)
    own_event = await call("emit", "order.placed", {}, entity=ORDER, requires=[("customer", 1)], account=acme)
    assert [status.id for status in await call("get_email_statuses", tag="news", account=acme, limit=5)] == [own]
    assert await call("get_email_statuses", account=acme, limit=5, before=own) == []
    assert [status.event_id for status in await call("get_event_statuses", account=acme, limit=5)] == [own_event]
    assert (await call("cancel", tag="news", account=acme)).cancelled == [own]


def upgrade_with_alembic(url: str) -> None:
    engine = sa.create_engine(driver_url(url, "psycopg"), poolclass=sa.NullPool)
    with engine.begin() as connection, Operations.context(MigrationContext.configure(connection)):
        upgrade(LATEST_VERSION)
