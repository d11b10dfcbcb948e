"""The privacy page lists every table that can hold personal data, and says which of them outlive retention."""

import re
from pathlib import Path
from typing import Any

import psycopg
import pytest

from outbox_mail import emit, enqueue
from outbox_mail.mail.attachments.stores import AttachmentStores
from outbox_mail.mail.retention import apply_email_retention
from outbox_mail.operations.privacy.mentions import IMMUTABLE_COLUMNS, SEARCHED_COLUMNS
from outbox_mail.outbox.signals import Signals
from tests.support.commands import InProcessRunner
from tests.support.event_worker import Worker, worker  # noqa: F401 - a fixture
from tests.support.logins import build_role_url

Connection = psycopg.Connection[Any]
PAGE = (Path(__file__).parents[2] / "docs/explanation/privacy.md").read_text()
RETENTION = {
    table: cells[-1]
    for cells in (line.strip("| ").split(" | ") for line in PAGE.splitlines() if line.startswith("| "))
    for table in re.findall(r"`((?:email|outbox)_\w+)`", cells[0])
}
"""The documented retention of each listed table."""
ADA = "ada@lovelace.example"

# These tables hold only template sources, counters, random ids and the service's own state.
FREE_OF_PERSONAL_DATA = {
    "email_search_progress",
    "email_sent_template_files",
    "email_sent_templates",
    "email_template_files",
    "email_template_retention",
    "outbox_alembic_version",
    "outbox_inbox",
    "outbox_minutes",
    "outbox_oauth_tokens",
    "outbox_processes",
    "outbox_provider_records",
    "outbox_relay_state",
    "outbox_turns",
}


def list_tables(connection: Connection) -> set[str]:
    return {name for (name,) in connection.execute("SELECT tablename FROM pg_tables WHERE schemaname = 'outbox_mail'")}


def find_tables_with_address(connection: Connection) -> set[str]:
    query = "SELECT FROM {} t WHERE strpos(t::text, %s) > 0"
    return {table for table in list_tables(connection) if connection.execute(query.format(table), [ADA]).rowcount}


def test_every_table_is_listed_or_declared_free_of_personal_data(connection: Connection) -> None:
    assert list_tables(connection) - FREE_OF_PERSONAL_DATA == set(RETENTION)
    assert list_tables(connection) >= FREE_OF_PERSONAL_DATA
    assert FREE_OF_PERSONAL_DATA.isdisjoint({*SEARCHED_COLUMNS, *IMMUTABLE_COLUMNS})


@pytest.mark.parametrize("erased", ["person", "entity"])
def test_address_in_ids_and_keys_outlives_retention_only_as_documented(worker: Worker, erased: str) -> None:  # noqa: F811
    connection, entity = worker.connection, ("customer", ADA)
    with connection.transaction():
        enqueue(connection, to="shop@example.com", template="A", entity=entity, ordering_key=ADA, idempotency_key=ADA)
    connection.execute("UPDATE email_messages SET status = 'SENT', sent_at = now()")
    keyed = emit(connection, "order.placed", {}, entity=entity, idempotency_key=ADA)
    other = worker.emit(entity=("customer", "bob@example.com"))
    worker.deliver(keyed, "SO-1")
    worker.deliver(other, "SO-2")

    worker.apply_retention(archive=False)
    apply_email_retention(
        connection, AttachmentStores(()), Signals(), sent_days=0, failed_days=0, batch_size=10, archive=False
    )

    remaining = find_tables_with_address(connection)
    assert remaining == {"outbox_event_entities", "outbox_event_remote_ids"}
    assert all(RETENTION[table].startswith("until you erase the entity or the person") for table in remaining)
    if erased == "entity":
        result = worker.run("forget", f"customer:{ADA}", "--yes")
    else:
        run = InProcessRunner(OUTBOX_MAIL_DATABASE_URL=build_role_url("console", worker.database_url), USER="ayse")
        result = run("person", ADA, "--erase", "--yes")
    assert result.code == 0, result
    assert find_tables_with_address(connection) == set()
    assert worker.deliver(worker.emit(entity=("customer", "bob@example.com"))).sequence == 2
