"""Settings of the server, the database or the role that are in the way of mail. What is well is not mentioned."""

from __future__ import annotations

from typing import Any, Final

from psycopg import Connection
from psycopg.errors import ConfigurationLimitExceeded, DiskFull

from outbox_mail.mail.outbox import MAIL
from outbox_mail.operations.doctor.finding import Check, ok, problem, warning

_SLOW_MILLISECONDS: Final = 20.0


def writes(connection: Connection[Any]) -> list[Check]:
    """Whether it takes any."""
    [(standby, read_only)] = connection.execute(
        "SELECT pg_is_in_recovery(), current_setting('transaction_read_only') = 'on'"
    ).fetchall()
    if standby:
        return [
            problem(
                "writes",
                "refused: this is a standby",
                "Name the primary in OUTBOX_MAIL_DATABASE_URL, or all hosts and target_session_attrs=read-write. "
                "Mail waits meanwhile",
            )
        ]
    if read_only:
        return [
            problem(
                "writes",
                "refused: default_transaction_read_only is on",
                "Managed servers turn it on when their disk is full: make room there. If somebody set it, "
                "ALTER ROLE or ALTER DATABASE … RESET default_transaction_read_only. Mail waits meanwhile",
            )
        ]
    return []


def disk(connection: Connection[Any], *_: Any) -> list[Check]:
    """Whether the server has room for a list that needs a file. It leaves nothing behind, and needs no right."""
    try:
        with connection.transaction():
            connection.execute("SET LOCAL work_mem = '64kB'")
            connection.execute("SELECT count(*) FROM unnest(array_fill(repeat('x', 10000), ARRAY[30]))")
    except DiskFull:
        return [
            problem(
                "disk",
                "the server's is full",
                "Make room there. Nobody can ask for mail meanwhile: the applications' transactions fail",
                brief="the database's disk is full",
            )
        ]
    except ConfigurationLimitExceeded:
        pass  # Somebody limits such files.
    return []


def encoding(connection: Connection[Any]) -> list[Check]:
    """Whether every letter can be stored."""
    [(name,)] = connection.execute("SELECT current_setting('server_encoding')").fetchall()
    if name == "UTF8":
        return []
    suffers = "Whoever asks for a mail with a letter that it lacks gets an error"
    if name == "SQL_ASCII":
        suffers = "Applications get bytes from it instead of text, unless their URL ends in ?client_encoding=utf8"
    return [
        warning(
            "encoding",
            f"the database's is {name}",
            f"{suffers}. Move to a database made with ENCODING 'UTF8' TEMPLATE template0",
        )
    ]


def commits(connection: Connection[Any]) -> list[Check]:
    """Whether what was committed outlives a crash of the server."""
    if connection.execute("SELECT current_setting('synchronous_commit')").fetchall() != [("off",)]:
        return []
    return [
        warning(
            "commits",
            "synchronous_commit is off",
            "If the server crashes, it forgets its last moment: mail that was asked for is lost, and mail that was "
            "sent goes twice. Turn it on for producers and service",
        )
    ]


def isolation(connection: Connection[Any]) -> list[Check]:
    """Whether workers that meet at a row get an error. Their own sessions see to it, but behind a pooler they can't."""
    [(level,)] = connection.execute("SELECT current_setting('default_transaction_isolation')").fetchall()
    if level == "read committed":
        return []
    return [
        warning(
            "isolation",
            f"transactions are {level}",
            "Workers that meet at a row must try again, which costs time. For the service's role: "
            "ALTER ROLE … SET default_transaction_isolation = 'read committed'",
        )
    ]


def jit(connection: Connection[Any]) -> list[Check]:
    """Whether the server spends its time on compiling what it then runs in no time."""
    [(plans,)] = connection.execute(
        f"""EXPLAIN (ANALYZE, FORMAT JSON)
            SELECT count(*) FROM {MAIL.table} WHERE status = 'SENDING' AND locked_at < now()"""
    ).fetchall()
    spent = plans[0].get("JIT", {}).get("Timing", {}).get("Total", 0.0)
    if spent <= _SLOW_MILLISECONDS:
        return []
    return [
        warning(
            "JIT",
            f"statements are slow: {spent:.0f} of {plans[0]['Execution Time']:.0f} ms went into compiling a small one",
            "For the service's role: ALTER ROLE … SET jit = off. Then let the pooler connect anew (RECONNECT)",
        )
    ]


def rights(connection: Connection[Any]) -> list[Check]:
    """Whether programs may do more than their work, by the names that they give their sessions."""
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
    found = f"{', '.join(part for (part,) in rows)}: as the owner of the tables or a superuser"
    return [ok("rights", f"{found}. outbox-mail migrate --roles prints smaller ones")]


CHECKS: Final = (writes, disk, encoding, commits, isolation)
CHECKS_OF_TABLES: Final = (jit, rights)
