"""The manual's uninstall script drops everything that belongs to the outbox, and nothing else."""

import re
from collections.abc import Iterator
from typing import Any

import psycopg
import pytest

from outbox_mail import emit, enqueue
from outbox_mail.operations.migrate import migrate
from outbox_mail.operations.schema.role_script import build_roles_sql
from tests.support.empty_database import empty_url
from tests.support.guides import GUIDES, read_section

__all__ = ["empty_url"]

Connection = psycopg.Connection[Any]

OBJECTS_SQL = """
    SELECT n.nspname || '.' || coalesce(o.name, '') FROM pg_namespace n LEFT JOIN (
        SELECT relname, relnamespace FROM pg_class
        UNION SELECT proname, pronamespace FROM pg_proc
        UNION SELECT typname, typnamespace FROM pg_type) o (name, schema) ON o.schema = n.oid
    WHERE n.nspname !~ '^pg_'"""


def read_django_script() -> str:
    [script] = re.findall(r"```sql\n(.*?)```", read_section("install", "Uninstall"), re.DOTALL)
    return script


def list_objects(database: Connection) -> set[str]:
    return {name for (name,) in database.execute(OBJECTS_SQL)}


def uninstall(database: Connection, schema: str = "outbox_mail") -> None:
    script = (GUIDES.parent / "operations/uninstall.sql").read_text()
    database.execute(script.replace("search_path = outbox_mail", f"search_path = {schema}").encode())


@pytest.fixture
def database(empty_url: str) -> Iterator[Connection]:
    with psycopg.connect(empty_url, autocommit=True) as database:
        yield database


def test_page_gives_the_number_of_tables(database: Connection, empty_url: str) -> None:
    migrate(empty_url)

    tables = [name for (name,) in database.execute("SELECT tablename FROM pg_tables WHERE schemaname = 'outbox_mail'")]
    assert f"creates {len(tables)} tables" in read_section("install", "Create the tables")
    assert {name.partition("_")[0] for name in tables} == {"email", "outbox"}


@pytest.mark.parametrize("schema", ["outbox_mail", "public"])
def test_only_the_applications_objects_remain(database: Connection, empty_url: str, schema: str) -> None:
    database.execute("CREATE TABLE email_campaigns (id serial PRIMARY KEY)")
    database.execute("CREATE TABLE django_migrations AS SELECT unnest(ARRAY['shop', 'outbox_mail']) AS app")
    before = list_objects(database)
    migrate(empty_url, schema=schema)
    database.execute(build_roles_sql().encode())

    uninstall(database, schema)
    database.execute(read_django_script().encode())

    assert list_objects(database) == before
    assert database.execute("SELECT app FROM django_migrations").fetchall() == [("shop",)]


def test_table_of_the_same_name_in_another_schema_is_kept(database: Connection, empty_url: str) -> None:
    migrate(empty_url, schema="mail")
    database.execute("CREATE TABLE email_suppressions (id int)")

    with pytest.raises(psycopg.errors.UndefinedTable):
        uninstall(database)
    database.rollback()
    uninstall(database, "mail")

    assert "public.email_suppressions" in list_objects(database)
    database.execute("DROP SCHEMA mail")


@pytest.mark.parametrize("obstacle", ["email", "event", "foreign key", "view", "trigger"])
def test_nothing_is_dropped_while_it_is_needed(database: Connection, empty_url: str, obstacle: str) -> None:
    migrate(empty_url)
    if obstacle == "email":
        enqueue(database, to="ada@example.com", template="HELLO")
    elif obstacle == "event":
        emit(database, "order.placed", {}, entity=("order", 1))
    elif obstacle == "foreign key":
        database.execute("CREATE TABLE orders (email_id uuid REFERENCES outbox_mail.email_messages)")
    elif obstacle == "trigger":
        database.execute("CREATE TABLE orders (id int)")
        database.execute("CREATE TRIGGER t AFTER TRUNCATE ON orders EXECUTE FUNCTION outbox_mail.outbox_sync_capture()")
    else:
        database.execute("CREATE VIEW blocked AS SELECT * FROM outbox_mail.email_suppressions")
    before = list_objects(database)

    with pytest.raises((psycopg.errors.RaiseException, psycopg.errors.DependentObjectsStillExist)):
        uninstall(database)
    database.rollback()

    assert list_objects(database) == before
