"""Check for PostgreSQL settings that prevent or slow down delivery. Correct settings are not reported."""

from typing import Any, Final

from psycopg import Connection
from psycopg.errors import ConfigurationLimitExceeded, DiskFull

from outbox_mail.mail.outbox import MAIL
from outbox_mail.operations.doctor.finding import CheckResult, report_ok, report_problem, report_warning
from outbox_mail.outbox.db.read_only import is_database_read_only

_SLOW_MILLISECONDS: Final = 20.0


def check_database_is_writable(connection: Connection[Any]) -> list[CheckResult]:
    """Check that this connection may write. ``read_only.check_read_only()`` reports a whole database that may not."""
    is_read_only = connection.execute("SHOW transaction_read_only").fetchone() == ("on",)
    if not is_read_only or is_database_read_only(connection):
        return []
    return [
        report_problem(
            "writes",
            "rejected: default_transaction_read_only is on for this connection",
            "Relays, workers and applications cannot use this role or URL. If they do, remove the option from the URL, "
            "or run ALTER ROLE … RESET default_transaction_read_only. If it has been reset already, make the pooler "
            "reconnect (RECONNECT in PgBouncer)",
        )
    ]


def check_disk(connection: Connection[Any], *_: Any) -> list[CheckResult]:
    """Check whether the database server's disk is full, by running a query that writes a temporary file.

    The query needs no special privileges and changes no data.
    """
    try:
        with connection.transaction():
            connection.execute("SET LOCAL work_mem = '64kB'")
            connection.execute("SELECT count(*) FROM unnest(array_fill(repeat('x', 10000), ARRAY[30]))")
    except DiskFull:
        return [
            report_problem(
                "disk",
                "the database server's disk is full",
                "Free some disk space. Until then, application transactions that enqueue email will fail",
                brief="the database's disk is full",
            )
        ]
    except ConfigurationLimitExceeded:
        pass  # temp_file_limit is set.
    return []


def check_encoding(connection: Connection[Any]) -> list[CheckResult]:
    """Check that the database encoding can store every Unicode character."""
    [(name,)] = connection.execute("SELECT current_setting('server_encoding')").fetchall()
    if name == "UTF8":
        return []
    consequence = "Enqueueing an email with a character outside this encoding will fail"
    if name == "SQL_ASCII":
        consequence = "Applications receive bytes instead of text, unless their URL ends in ?client_encoding=utf8"
    return [
        report_warning(
            "encoding",
            f"the database uses {name}",
            f"{consequence}. Move to a database created with ENCODING 'UTF8' TEMPLATE template0",
        )
    ]


def check_synchronous_commit(connection: Connection[Any]) -> list[CheckResult]:
    """Warn if ``synchronous_commit`` is off, because a server crash could then lose committed transactions."""
    if connection.execute("SELECT current_setting('synchronous_commit')").fetchall() != [("off",)]:
        return []
    return [
        report_warning(
            "commits",
            "synchronous_commit is off",
            "A server crash would lose the latest commits: enqueued email would be lost, and sent email would be "
            "sent again. Enable synchronous_commit for your applications and for outbox-mail",
        )
    ]


def check_isolation(connection: Connection[Any]) -> list[CheckResult]:
    """Warn if the default transaction isolation level is not READ COMMITTED.

    Workers normally set the isolation level when they connect, but they cannot do so through a transaction pooler.
    """
    [(level,)] = connection.execute("SELECT current_setting('default_transaction_isolation')").fetchall()
    if level == "read committed":
        return []
    return [
        report_warning(
            "isolation",
            f"the isolation level is {level}",
            "At this level, workers that update the same row must retry, which slows delivery. "
            "Change it for the outbox-mail role: ALTER ROLE … SET default_transaction_isolation = 'read committed'",
        )
    ]


def check_jit(connection: Connection[Any]) -> list[CheckResult]:
    """Check whether JIT compilation slows down short queries."""
    [(plans,)] = connection.execute(
        f"""EXPLAIN (ANALYZE, FORMAT JSON)
            SELECT count(*) FROM {MAIL.table} WHERE status = 'SENDING' AND locked_at < now()"""
    ).fetchall()
    spent = plans[0].get("JIT", {}).get("Timing", {}).get("Total", 0.0)
    if spent <= _SLOW_MILLISECONDS:
        return []
    return [
        report_warning(
            "JIT",
            f"compiling a simple query took {spent:.0f} of {plans[0]['Execution Time']:.0f} ms",
            "Disable JIT for the outbox-mail role: ALTER ROLE … SET jit = off. "
            "Then make the pooler reconnect (RECONNECT in PgBouncer)",
        )
    ]


def check_privileges(connection: Connection[Any]) -> list[CheckResult]:
    """Report the outbox processes that connect as a superuser or as the owner of the tables.

    These processes have more privileges than they need. They are recognised by their ``application_name``.
    """
    rows = connection.execute(
        """SELECT DISTINCT split_part(a.application_name, ' ', 2) FROM pg_stat_activity a, pg_class c
            WHERE a.datname = current_database() AND c.oid = to_regclass(%s)
                AND a.application_name ~ '^outbox-mail (relay|worker|beat|console|api|run)'
                AND pg_has_role(a.usesysid, c.relowner, 'USAGE')
            ORDER BY 1""",
        [MAIL.table],
    ).fetchall()
    if not rows:
        return []
    details = f"{', '.join(part for (part,) in rows)}: connected as the owner of the tables or a superuser"
    can_create_roles = connection.execute(
        """SELECT rolsuper OR rolcreaterole FROM pg_roles
            WHERE oid = (SELECT relowner FROM pg_class WHERE oid = to_regclass(%s))""",
        [MAIL.table],
    ).fetchone()
    if can_create_roles != (True,):
        return [report_ok("rights", f"{details}. The owner needs CREATEROLE to create least-privilege roles")]
    return [report_ok("rights", f"{details}. For least-privilege roles, run outbox-mail migrate --roles")]


CHECKS: Final = (check_database_is_writable, check_disk, check_encoding, check_synchronous_commit, check_isolation)
TABLE_CHECKS: Final = (check_jit, check_privileges)
