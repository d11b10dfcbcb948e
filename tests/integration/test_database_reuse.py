"""A test never sees what the previous test did to its database."""

import psycopg
import pytest

from tests.support import databases
from tests.support.emails import insert_email

READ_OID = "SELECT oid FROM pg_database WHERE datname = current_database()"


@pytest.fixture
def use(reusable_database, server_owner, monkeypatch):
    monkeypatch.setattr(databases, "_BACKEND_EXIT_SECONDS", 3600)
    return lambda: reusable_database.use(server_owner)


def test_database_is_reused_without_its_rows_and_sequence_values(use):
    advance_sequences = "SELECT DISTINCT nextval(seqrelid) FROM pg_sequence"
    with use() as url, psycopg.connect(url) as connection:
        oid = connection.execute(READ_OID).fetchone()
        insert_email(connection)
        connection.execute(advance_sequences)

    with use() as url, psycopg.connect(url) as connection:
        assert connection.execute(READ_OID).fetchone() == oid
        assert connection.execute("SELECT id FROM email_messages").fetchall() == []
        assert connection.execute(advance_sequences).fetchall() == [(1,)]


@pytest.mark.parametrize(
    "change",
    [
        "CREATE TABLE orders (id int)",
        "CREATE SCHEMA mail",
        "DROP INDEX email_messages_sent",
        "ALTER TABLE email_messages ADD CHECK (priority = 0)",
        "ALTER TABLE email_messages DISABLE TRIGGER ALL",
        "ALTER TABLE email_messages SET (autovacuum_enabled = false)",
        "REVOKE ALL ON email_messages FROM outbox_worker",
        "ALTER DATABASE {name} SET jit = on",
        "UPDATE outbox_alembic_version SET version_num = '0001'",
        "DROP TABLE outbox_alembic_version",
    ],
)
def test_database_is_replaced_after_a_schema_change(use, change):
    with use() as url, psycopg.connect(url) as connection:
        oid = connection.execute(READ_OID).fetchone()
        connection.execute(change.format(name=connection.info.dbname))

    with use() as url, psycopg.connect(url) as connection:
        assert connection.execute(READ_OID).fetchone() != oid


def test_database_is_dropped_if_a_connection_stays_open(reusable_database, server_owner):
    with reusable_database.use(server_owner) as url:
        connection = psycopg.connect(url)

    with connection, pytest.raises(psycopg.OperationalError):
        connection.execute("SELECT")
