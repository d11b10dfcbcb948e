"""Migration 0018 adds a cancel function and a table, without disturbing the programs and roles of 0.5.0."""

import asyncio
import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import asyncpg
import psycopg
import pytest
from psycopg.types.json import Jsonb

from outbox_mail import Attachment, cancel, enqueue
from outbox_mail.operations.migrate import migrate
from outbox_mail.operations.schema.role_script import build_roles_sql
from outbox_mail.operations.schema.version import LATEST_VERSION
from tests.support.commands import InProcessRunner
from tests.support.deployment import Deployment
from tests.support.downgrades import downgrade
from tests.support.emails import insert_email, read_statuses
from tests.support.releases import Shell, open_shell

Connection = psycopg.Connection[Any]

EMAIL = {"to": "ada@example.com", "template": "HELLO", "parameters": {"name": "Ada"}}
READ_FUNCTION = """
    SELECT proowner, prosecdef, proconfig,
        ARRAY(SELECT unnest(coalesce(proacl, acldefault('f', proowner)))::text ORDER BY 1)
    FROM pg_proc WHERE proname = 'outbox_cancel_emails'"""


@pytest.fixture
def older(deployment: Deployment, format_15_release: Path, tmp_path: Path) -> Iterator[Deployment]:
    """A deployment of 0.5.0 that shares the database, its roles and Redis with ``deployment``."""
    folder = tmp_path / "older"
    folder.mkdir()
    environment = deployment.environment | {
        "PYTHONPATH": str(format_15_release),
        "OUTBOX_MAIL_DEFAULT_SENDER": "shop@example.com",
    }
    older = type(deployment)(format_15_release, folder, environment, deployment.database_url, deployment.sink)
    yield older
    older.end()


@pytest.fixture
def old_shell(older: Deployment, connection: Connection) -> Iterator[Shell]:
    """A shell of 0.5.0, which has created the function and granted the privileges."""
    downgrade(older.database_url, "0015")
    with open_shell(older.root, older.environment) as shell:
        shell.run("migrate")
        connection.execute(shell.run("migrate --roles").encode())
        yield shell


def test_released_sql_calls_resolve(connection: Connection, database_url: str) -> None:
    id_ = enqueue(connection, **EMAIL, idempotency_key="k", entity=("order", 1), tags=["news"])
    values = [id_, "k", "order", "1", "HELLO", "news"]
    calls = [
        *((", ".join(["{}"] * count), values[:count]) for count in (1, 2, 4, 5, 6)),
        ("NULL, {}", ["k"]),
        ("{}, template => {}", [id_, "HELLO"]),
        ("id => {}", [id_]),
        ("idempotency_key := {}", ["k"]),
        ("entity_type => {}, entity_id => {}, tag => {}::text", ["order", "1", "news"]),
    ]

    async def check_calls() -> None:
        # asyncpg leaves the types of parameters to the server.
        client = await asyncpg.connect(database_url)
        try:
            for arguments, given in calls:
                query = f"SELECT * FROM outbox_cancel_emails({arguments})"
                with_literals = [query.format(*(f"'{value}'" for value in given))]
                with_parameters = [query.format(*(f"${number}" for number in range(1, 7))), *given]
                for call in (with_literals, with_parameters):
                    await client.execute("BEGIN")
                    assert dict(await client.fetchrow(*call)) == {"message_id": id_, "cancelled": True}, call
                    await client.execute("ROLLBACK")
        finally:
            await client.close()

    asyncio.run(check_calls())


@pytest.mark.parametrize("argument_types", ["", "(uuid, text, text, text, text, text)"])
@pytest.mark.parametrize("free_sent_keys", [None, True])
def test_released_grant_and_revoke_decide_who_can_cancel(
    connection: Connection, database_url: str, argument_types: str, free_sent_keys: bool | None
) -> None:
    privilege = f"EXECUTE ON FUNCTION outbox_cancel_emails{argument_types}"
    downgrade(database_url, "0017")
    connection.execute(f"GRANT {privilege} TO outbox_support".encode())
    id_ = enqueue(connection, **EMAIL)

    migrate(database_url)

    connection.execute(f"REVOKE {privilege} FROM outbox_support; SET ROLE outbox_support".encode())
    with pytest.raises(psycopg.errors.InsufficientPrivilege):
        cancel(connection, id=id_, free_sent_keys=free_sent_keys)
    connection.execute(f"RESET ROLE; GRANT {privilege} TO outbox_support; SET ROLE outbox_support".encode())
    assert cancel(connection, id=id_, free_sent_keys=free_sent_keys).cancelled == [id_]


def test_argument_does_not_affect_a_later_call_that_omits_it(connection: Connection) -> None:
    for key in ("first", "second"):
        insert_email(connection, "SENT", idempotency_key=key, entity_type="order", entity_id=key)

    with connection.transaction():
        cancel(connection, entity=("order", "first"), free_sent_keys=True)
        cancel(connection, entity=("order", "second"))

    keys = connection.execute("SELECT entity_id, idempotency_key FROM email_messages").fetchall()
    assert dict(keys) == {"first": None, "second": "second"}


def test_omitting_the_argument_gives_the_results_of_0_5_0(connection: Connection, database_url: str) -> None:
    choose = random.Random(16).choice
    for number in range(200):
        insert_email(
            connection,
            status=choose(["PENDING", "SENDING", "SENT", "FAILED"]),
            to=[choose(["ada@example.com", "ben@example.com"])],
            template=choose(["HELLO", "OTHER"]),
            idempotency_key=choose([None, f"key-{number}", f"key-{number}"]),
            send_at=choose([None, "2020-01-01"]),
            outcomes=choose([None, Jsonb({"ada@example.com": {"state": "accepted"}})]),
            entity_type="order",
            entity_id=str(number % 50),
        )

    def cancel_each_order() -> list[Any]:
        with connection.transaction(force_rollback=True):
            results = [
                cancel(connection, entity=("order", number), template="HELLO" if number % 2 else None)
                for number in range(50)
            ]
            # The mark on an email in flight is the only intended difference.
            query = """SELECT status, nullif(error_code, 'cancelling_by_application'), idempotency_key, parameters
                FROM email_messages ORDER BY id"""
            return [*results, *connection.execute(query)]

    current = cancel_each_order()
    downgrade(database_url, "0017")

    assert current == cancel_each_order()


@pytest.mark.parametrize(
    "change",
    [
        "GRANT EXECUTE ON FUNCTION outbox_cancel_emails TO outbox_support WITH GRANT OPTION",
        "ALTER DEFAULT PRIVILEGES GRANT EXECUTE ON FUNCTIONS TO outbox_support",
        "ALTER FUNCTION outbox_cancel_emails OWNER TO outbox_console",
    ],
)
def test_function_keeps_its_owner_and_privileges(connection: Connection, database_url: str, change: str) -> None:
    downgrade(database_url, "0017")
    connection.execute(f"{build_roles_sql()} {change}".encode())
    before = connection.execute(READ_FUNCTION).fetchall()

    migrate(database_url)

    assert connection.execute(READ_FUNCTION).fetchall() == before


def test_restoring_the_wrapper_keeps_the_privileges(connection: Connection, database_url: str) -> None:
    connection.execute("DROP FUNCTION outbox_cancel_emails_v2")
    id_ = enqueue(connection, **EMAIL)

    migrate(database_url)

    connection.execute("SET ROLE outbox_producer; SET search_path = ''")
    query = "SELECT * FROM public.outbox_cancel_emails_v2(%s, free_sent_keys => true)"
    assert connection.execute(query, [id_]).fetchall() == [(id_, True)]


def test_function_of_a_development_version_is_replaced(connection: Connection, database_url: str) -> None:
    connection.execute(
        """DROP FUNCTION outbox_cancel_emails, outbox_cancel_emails_v2;
        CREATE FUNCTION outbox_cancel_emails(uuid, text, text, text, text, varchar, boolean) RETURNS int RETURN 1"""
    )
    id_ = enqueue(connection, **EMAIL)

    migrate(database_url)

    assert connection.execute(READ_FUNCTION).rowcount == 1
    assert cancel(connection, id=id_, free_sent_keys=True).cancelled == [id_]


def test_dependent_function_keeps_working(connection: Connection, database_url: str) -> None:
    downgrade(database_url, "0017")
    connection.execute("CREATE FUNCTION stop(uuid) RETURNS bool RETURN (outbox_cancel_emails($1)).cancelled")

    migrate(database_url)

    assert connection.execute("SELECT stop(%s)", [enqueue(connection, **EMAIL)]).fetchone() == (True,)


def test_free_sent_keys_asks_for_the_migration(connection: Connection, database_url: str) -> None:
    downgrade(database_url, "0017")

    with pytest.raises(psycopg.errors.UndefinedFunction, match="run outbox-mail migrate"):
        cancel(connection, entity=("order", 1), free_sent_keys=False)


def test_application_keeps_its_email_attachments_table(connection: Connection, database_url: str) -> None:
    downgrade(database_url, "0017")
    connection.execute("CREATE TABLE email_attachments AS SELECT 'a.pdf' AS path")

    migrate(database_url)
    enqueue(connection, **EMAIL, attachments=[Attachment.from_bytes(b"Mug,2", filename="a.csv")])

    assert connection.execute("TABLE email_attachments").fetchall() == [("a.pdf",)]


def test_producers_cancel_at_every_step(old_shell: Shell, connection: Connection, database_url: str) -> None:
    """The producer's connection stays open, with prepared statements."""
    with psycopg.connect(
        database_url, autocommit=True, prepare_threshold=0, options="-crole=outbox_producer"
    ) as producer:

        def assert_both_versions_cancel(**options: bool) -> None:
            first, second = enqueue(producer, **EMAIL), enqueue(producer, **EMAIL)
            assert old_shell.call("cancel", "outbox_producer", id=first) == [str(first)]
            assert cancel(producer, id=second, **options).cancelled == [second]

        assert_both_versions_cancel()
        migrate(database_url)
        assert_both_versions_cancel()
        # A rollback can come before the roles are updated.
        old_shell.run("migrate")
        connection.execute(old_shell.run("migrate --roles").encode())
        assert_both_versions_cancel(free_sent_keys=True)
        connection.execute(build_roles_sql().encode())
        assert_both_versions_cancel()
        old_shell.run("migrate")
        connection.execute(old_shell.run("migrate --roles").encode())
        assert_both_versions_cancel(free_sent_keys=False)


@pytest.mark.usefixtures("old_shell")
def test_services_run_with_the_grants_of_0_5_0(deployment: Deployment, connection: Connection) -> None:
    outbox_mail = InProcessRunner(OUTBOX_MAIL_DATABASE_URL=deployment.database_url)
    migrate(deployment.database_url)
    enqueue(connection, **EMAIL)

    deployment.start_relay()
    deployment.start_worker()

    deployment.wait_until(deployment.all_sent(1))
    deployment.wait_until(lambda: outbox_mail("health", "relay", "worker").code == 0)


def test_0_5_0_runs_but_fails_a_database_attachment_until_it_is_requeued(
    deployment: Deployment, older: Deployment, connection: Connection
) -> None:
    with open_shell(older.root, older.environment) as shell:
        plain = enqueue(connection, **EMAIL)
        older.start("relay.standalone")
        older.wait_until(older.all_sent(1))
        older.wait_until(lambda: shell.call("run_command", "health", "relay", "worker", "beat")["code"] == 0)
        assert LATEST_VERSION in shell.run("doctor")

        attached = enqueue(connection, **EMAIL, attachments=[Attachment.from_bytes(b"Mug,2", filename="a.csv")])
        older.wait_until(lambda: older.count_by_status().keys() <= {"SENT", "FAILED"})
        assert read_statuses(connection) == {plain: "SENT", attached: "attachment_forbidden"}
        older.end()
        shell.run(f"requeue {attached} --reason upgraded")

    deployment.start_relay()
    deployment.start_worker()
    deployment.wait_until(deployment.all_sent(2))
