"""Processes write down what they last achieved, so that health needs the database only."""

from __future__ import annotations

import os
import socket
from collections.abc import Mapping
from secrets import token_hex
from typing import Any, Final

from psycopg import Connection
from psycopg.types.json import Jsonb

FRESH_SECONDS: Final = 60.0
"""Who made no progress for longer is not counted among those at work."""
FORGOTTEN_AFTER_SECONDS: Final = 86_400
"""A process that left without a word is listed for this long."""

PROVIDERS: Final = "providers"
"""Among a worker's details: the names of those that it sends mail by."""

LIMIT_KEYS: Final = "limit_keys"
"""Among a worker's details: by channel, the providers, recipient domains or destinations whose limits it shares."""

QUEUES_TAKEN: Final = "queues"
"""Among a Celery worker's details: the names of the queues that it takes from."""

KILLED_AT: Final = "killed_at"
"""Among a process's details: when one of the same name last made progress, which ended without a word. A container that
is started again keeps its host's name and its process's number."""

INSTANCE: Final = "instance"
"""Among a process's details: a word of its own. Containers on the host's network share its name, and often the
process's number."""

_WORD: Final = token_hex(3)
_shared: Final[set[str]] = set()
"""Names that another process has taken over while this one was at work."""


def process_name(kind: str, pid: int | None = None) -> str:
    """This process's name in the table, or that of another one on this machine: ``kind@host:pid``.

    Where two have one name, one of them gets a word behind it.
    """
    name = f"{kind}@{socket.gethostname()}:{pid or os.getpid()}"
    return f"{name}.{_WORD}" if name in _shared else name


def report_progress(
    connection: Connection[Any],
    kind: str,
    doing: str,
    details: Mapping[str, Any] | None = None,
    *,
    started: bool = False,
) -> str:
    """Write down that this process got somewhere just now, by the database's clock; returns its name.

    Call it when something was achieved or found to be nothing to do, never from a timer of its own: a loop that hangs
    must fall silent. Every few seconds is enough. ``started``: the first report of this process, which begins anew
    what another one of the same name left, and removes what was silent for a day.
    """
    name = process_name(kind)
    reported = connection.execute(
        f"""INSERT INTO outbox_processes AS p (name, kind, host, pid, doing, details)
            VALUES (%(name)s, %(kind)s, %(host)s, %(pid)s, %(doing)s, %(details)s)
            ON CONFLICT (name) DO UPDATE SET doing = excluded.doing, progress_at = now(),
                started_at = CASE WHEN %(started)s THEN now() ELSE p.started_at END,
                details = jsonb_strip_nulls(excluded.details || jsonb_build_object('{KILLED_AT}',
                    CASE WHEN %(started)s THEN to_jsonb(p.progress_at) ELSE p.details -> '{KILLED_AT}' END))
                WHERE %(started)s OR coalesce(p.details ->> '{INSTANCE}', %(instance)s) = %(instance)s""",
        {
            "name": name,
            "kind": kind,
            "host": socket.gethostname(),
            "pid": os.getpid(),
            "doing": doing,
            "details": Jsonb({**(details or {}), INSTANCE: _WORD}),
            "started": started,
            "instance": _WORD,
        },
    )
    if not reported.rowcount:
        _shared.add(name)
        return report_progress(connection, kind, doing, details, started=True)
    if started:
        prune(connection)
    return name


def workers(connection: Connection[Any], *, fresh_seconds: float = FRESH_SECONDS) -> dict[str, int]:
    """The workers that made progress lately, in the order of their names, each with how many processes send for it."""
    found = read_worker_details(connection, fresh_seconds=fresh_seconds)
    return {name: details.get("processes", 1) for name, details in found.items()}


def read_worker_details(
    connection: Connection[Any], *, fresh_seconds: float = FRESH_SECONDS
) -> dict[str, dict[str, Any]]:
    """Return the details of each worker with a recent heartbeat, ordered by name."""
    rows = connection.execute(
        """SELECT name, details FROM outbox_processes
            WHERE kind = 'worker' AND progress_at > now() - make_interval(secs => %s) ORDER BY name""",
        [fresh_seconds],
    ).fetchall()
    return dict(rows)


def providers(connection: Connection[Any], *, fresh_seconds: float = FRESH_SECONDS) -> list[str]:
    """The providers by which mail goes, as the workers say that made progress lately, in the order of their names."""
    rows = connection.execute(
        f"""SELECT DISTINCT jsonb_array_elements_text(details -> '{PROVIDERS}') FROM outbox_processes
            WHERE kind = 'worker' AND progress_at > now() - make_interval(secs => %s) ORDER BY 1""",
        [fresh_seconds],
    ).fetchall()
    return [name for (name,) in rows]


def uses_broker(connection: Connection[Any], *, fresh_seconds: float = FRESH_SECONDS) -> bool:
    """Whether some relay hands ids to a broker: one whose process sends by itself, as a worker, has none."""
    [(found,)] = connection.execute(
        f"""SELECT EXISTS (SELECT FROM outbox_processes r
            WHERE r.kind = 'relay' AND r.progress_at > now() - make_interval(secs => %s)
              AND NOT EXISTS (SELECT FROM outbox_processes w
                WHERE w.kind = 'worker' AND (w.host, w.pid) = (r.host, r.pid)
                    AND w.details -> '{INSTANCE}' IS NOT DISTINCT FROM r.details -> '{INSTANCE}'))""",
        [fresh_seconds],
    ).fetchall()
    return bool(found)


def forget(connection: Connection[Any], name: str) -> None:
    """Remove a process that leaves in good order."""
    connection.execute("DELETE FROM outbox_processes WHERE name = %s", [name])


def prune(connection: Connection[Any], *, older_than_seconds: float = FORGOTTEN_AFTER_SECONDS) -> int:
    """Remove processes that were silent for longer; returns how many."""
    return connection.execute(
        "DELETE FROM outbox_processes WHERE progress_at < now() - make_interval(secs => %s)", [older_than_seconds]
    ).rowcount
