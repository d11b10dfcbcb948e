"""The outbox is not always where ``OUTBOX_MAIL_SCHEMA``, or its absence, says that it is."""

import asyncio

import psycopg
import pytest
import sqlalchemy as sa
from alembic.autogenerate import compare_metadata
from alembic.runtime.migration import MigrationContext

from outbox_mail import enqueue
from outbox_mail.alembic import combine_filters, include_name, include_object
from outbox_mail.events.inbox_store import build_create_inbox_table_sql
from outbox_mail.events.tables import metadata as events
from outbox_mail.mail.tables import metadata as mail
from outbox_mail.operations.doctor.database import check_migrations, check_schema_setting
from outbox_mail.operations.migrate import migrate
from outbox_mail.operations.schema.version_check import find_schema_problem
from outbox_mail.outbox.db import schema_location
from outbox_mail.outbox.db.connections import open_session
from tests.support import separate_schema
from tests.support.commands import InProcessRunner
from tests.support.handles import ASYNC_HANDLES, HANDLES, driver_url
from tests.support.separate_schema import HELLO, SCHEMA, upgrade_with_alembic, use_producer_api

separate_url = separate_schema.database_url
ADVICE = f"Set OUTBOX_MAIL_SCHEMA={SCHEMA} "


@pytest.fixture
def public_url(database_url, monkeypatch) -> str:
    """A database whose outbox is in ``public``, although the variable names another schema."""
    monkeypatch.setenv("OUTBOX_MAIL_SCHEMA", SCHEMA)
    # Tests reuse a database, and the process warns only once about each.
    monkeypatch.setattr("outbox_mail.outbox.db.schema_location._located_schemas", {})
    return database_url


def connect(url: str):
    return open_session(url, part="test", connect_seconds=10)


def create_engine(url: str) -> sa.Engine:
    return sa.create_engine(driver_url(url, "psycopg"), poolclass=sa.NullPool)


@pytest.mark.parametrize("open_handle", HANDLES + ASYNC_HANDLES, ids=lambda handle: handle.__name__)
def test_producers_use_the_outbox_on_the_search_path(open_handle, public_url, caplog) -> None:
    async def use_async_handle() -> None:
        async with open_handle(public_url) as handle:
            await use_producer_api(handle, is_async=True)

    if open_handle in ASYNC_HANDLES:
        asyncio.run(use_async_handle())
    else:
        with open_handle(public_url) as handle, pytest.raises(StopIteration):
            use_producer_api(handle, is_async=False).send(None)

    assert caplog.messages.count("schema_setting_ignored") == 1


def test_services_and_doctor_use_the_outbox_on_the_search_path(public_url) -> None:
    with connect(public_url) as connection:
        assert find_schema_problem(connection) is None
        assert "up to date" in str(check_migrations(connection))
        assert "Unset OUTBOX_MAIL_SCHEMA" in check_schema_setting(connection).advice


@pytest.mark.parametrize("upgrade", [migrate, upgrade_with_alembic])
def test_migrations_use_the_outbox_on_the_search_path(upgrade, public_url, connection) -> None:
    connection.execute("UPDATE outbox_alembic_version SET version_num = '0019'")

    upgrade(public_url)

    assert connection.execute("SELECT version_num > '0019' FROM outbox_alembic_version").fetchone() == (True,)
    assert connection.execute("""SELECT to_regnamespace('"order"')""").fetchone() == (None,)


def test_each_database_is_probed_once(public_url, separate_url) -> None:
    statements = []
    for url in (public_url, separate_url) * 2:
        engine = create_engine(url)
        sa.event.listen(engine, "before_cursor_execute", lambda *arguments: statements.append(arguments[2]))
        with engine.begin() as connection:
            enqueue(connection, **HELLO)

    assert ["pg_class" in sql for sql in statements] == [True, False, True, False, False, False]


def test_second_outbox_on_the_search_path_is_reported(public_url, connection, caplog) -> None:
    migrate(f"{public_url}?options=-csearch_path%3D%22{SCHEMA}%22", schema=SCHEMA)
    schema_location._located_schemas.clear()
    caplog.clear()

    for _ in range(2):
        enqueue(connection, **HELLO)

    assert caplog.messages.count("second_outbox_ignored") == 1
    assert connection.execute("SELECT FROM public.email_messages").rowcount == 0
    with connect(public_url) as ours:
        assert "a second one" in check_schema_setting(ours).found


def test_nothing_is_remembered_until_there_is_an_outbox(public_url, connection) -> None:
    connection.execute("DROP SCHEMA public CASCADE; CREATE SCHEMA public")
    with pytest.raises(psycopg.errors.UndefinedTable, match=r"order\.email_messages"):
        enqueue(connection, **HELLO)

    mail.create_all(create_engine(public_url))
    id_ = enqueue(connection, **HELLO)

    assert connection.execute("SELECT id FROM public.email_messages").fetchall() == [(id_,)]


def test_process_without_the_variable_is_told_the_schema(separate_url, monkeypatch) -> None:
    monkeypatch.delenv("OUTBOX_MAIL_SCHEMA")
    run = InProcessRunner(OUTBOX_MAIL_DATABASE_URL=separate_url)
    with connect(separate_url) as connection:
        # The application's email_messages must not pass for an outbox.
        advice = [check_migrations(connection).advice, find_schema_problem(connection)]
        connection.execute("DROP TABLE email_messages, outbox_events")
        with pytest.raises(psycopg.errors.UndefinedTable) as raised:
            enqueue(connection, **HELLO)
    advice += [run("list").err, run("migrate", "--check").out]

    for text in advice:
        assert ADVICE in text
        assert "outbox-mail migrate" not in text
    assert "OUTBOX_MAIL_SCHEMA" in raised.value.__notes__[0]


def test_migrate_reports_a_second_outbox_and_then_follows_the_variable(separate_url) -> None:
    run = InProcessRunner(OUTBOX_MAIL_DATABASE_URL=separate_url, OUTBOX_MAIL_SCHEMA=None)
    with psycopg.connect(separate_url, autocommit=True) as connection:
        connection.execute("DROP TABLE email_messages, outbox_events")
        connection.execute("""UPDATE "order".outbox_alembic_version SET version_num = '0019'""")

    created, repeated, named = run("migrate"), run("migrate"), run("migrate", OUTBOX_MAIL_SCHEMA=SCHEMA)

    assert created.code == 0
    assert "already has one in the schema order" in created.err
    assert repeated.err == ""
    assert (named.code, named.err) == (0, "second_outbox_ignored\n")
    assert "applied: 0020" in named.out


def list_differences(url: str, models, **options) -> list[str]:
    with create_engine(url).connect() as connection:
        differences = compare_metadata(MigrationContext.configure(connection, opts=options), models)
    return [difference[0] for difference in differences]


@pytest.mark.parametrize("include_schemas", [False, True])
@pytest.mark.parametrize(
    "filters",
    [{"include_name": combine_filters(include_name)}, {"include_object": include_object}],
    ids=["name", "object"],
)
def test_autogenerate_sees_the_applications_tables(filters, include_schemas, separate_url) -> None:
    with psycopg.connect(separate_url) as connection:
        connection.execute(build_create_inbox_table_sql().encode())
    models = sa.MetaData()
    sa.Table("email_messages", models, sa.Column("note", sa.Text))
    sa.Table("outbox_events", models, sa.Column("note", sa.Text), sa.Column("added", sa.Text))
    sa.Table("email_attempts", models, sa.Column("note", sa.Text))

    differences = list_differences(separate_url, models, include_schemas=include_schemas, **filters)

    assert differences == ["add_table", "add_column"]


def test_autogenerate_keeps_an_outbox_on_the_search_path(public_url, separate_url) -> None:
    with psycopg.connect(separate_url) as connection:
        connection.execute("DROP TABLE email_messages, outbox_events")
    assert list_differences(separate_url, [mail, events], include_object=include_object) == []

    for url in (public_url, f"{separate_url}?options=-csearch_path%3Dpublic,order"):
        assert list_differences(url, sa.MetaData(), include_name=include_name) == []
        assert list_differences(url, sa.MetaData(), include_object=include_object) == []
