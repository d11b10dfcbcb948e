"""Names that people mistype: of templates, providers, tags; of actions and people in the journal."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any, Final

from psycopg import Connection

from outbox_mail.operations.filters import Filter
from outbox_mail.operations.formatting import command
from outbox_mail.operations.holds.pause_resume import ERROR_CODE, seen, target
from outbox_mail.operations.holds.scope import Scope
from outbox_mail.outbox.records import Outbox
from outbox_mail.text import did_you_mean

_MOST_NAMES: Final = 20
_RECENT: Final = 10_000


def doubt(connection: Connection[Any], outbox: Outbox, scope: str, value: str, configured: Collection[str]) -> str:
    """That neither the settings nor the newest messages know a name, and which one may be meant; empty when they do.

    ``configured`` are the names that the settings lead to. Where no name at all is known, there is no doubt.
    """
    if scope == Scope.ALL or value in configured:
        return ""
    known = {*configured, *seen(connection, scope, outbox)}
    if not known or value in known:
        return ""
    advice = meant(value, known) or f"See {command(outbox, 'list')}"
    return f"{target(scope, value, outbox)} matches nothing that is known here. {advice}"


def names_in(wanted: Filter) -> list[tuple[str, str]]:
    """What ``doubt`` can say of a filter that found nothing: each scope and value."""
    named = {
        wanted.outbox.kind: wanted.kind,
        Scope.PROVIDER: wanted.provider,
        Scope.TAG: wanted.tag,
        ERROR_CODE: wanted.error_code,
    }
    return [(scope, value) for scope, value in named.items() if value is not None]


def doubt_entries(connection: Connection[Any], *, action: str | None = None, by: str | None = None) -> str:
    """That the journal's newest 10,000 entries know no such action or person, and which may be meant; else empty."""
    told = []
    for column, value in (("action", action), ("done_by", by)):
        if value is None:
            continue
        found = connection.execute(
            f"SELECT DISTINCT {column} FROM (SELECT {column} FROM outbox_journal ORDER BY id DESC LIMIT {_RECENT}) j"
        )
        known = [name for (name,) in found]
        if known and value not in known:
            told.append(f"the journal knows no {value!r}. {meant(value, known)}".strip())
    return " ".join(told)


def meant(value: str, known: Collection[str]) -> str:
    """Which of the known names ``value`` may stand for, or all of them; empty when they are too many."""
    every = f"There are: {', '.join(sorted(known))}" if len(known) <= _MOST_NAMES else ""
    return did_you_mean(value, known) or every
