"""Whether everything flows: the one answer of ``status``, ``doctor`` and the console."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from psycopg import Connection

from outbox_mail.operations.doctor import delivery, events, postgres_settings, queues
from outbox_mail.operations.doctor.finding import Check, Level
from outbox_mail.operations.status.processes import KINDS
from outbox_mail.outbox.db.timeouts import bounded
from outbox_mail.settings import Settings

_TIMEOUT_SECONDS: Final = 10.0
_QUESTIONS: Final = (postgres_settings.disk, *queues.CHECKS, *delivery.CHECKS, events.routing, events.flowing)
_WORST_FIRST: Final = (Level.PROBLEM, Level.WARNING)


@dataclass(frozen=True, slots=True)
class Verdict:
    """Whether mail and events flow, and what keeps them from it."""

    ok: bool
    """Nothing is held, late or failing, and somebody is at work."""
    sentence: str
    parts: Sequence[Check]
    """What keeps them, the worst first, each with its ``advice``. Nothing of it repeats what a provider answered, which
    may be about a person. Empty when all flows."""

    @property
    def level(self) -> Level:
        """That of the worst part. A pause is a warning: somebody wanted it."""
        return self.parts[0].level if self.parts else Level.OK


def verdict(connection: Connection[Any], settings: Settings) -> Verdict:
    """Ask the database, at a cost that does not grow with the table. Changes nothing.

    Of ``settings`` only durations count. Raises ``OutboxMailError`` when a question takes longer than 10 s.
    """
    with bounded(connection, _TIMEOUT_SECONDS, advice="See what keeps the database busy: outbox-mail doctor"):
        return judge(check for ask in _QUESTIONS for check in _listed(ask(connection, settings)))


def judge(checks: Iterable[Check]) -> Verdict:
    """The verdict that follows from what was found."""
    told = [check for check in checks if check.brief]
    parts = [
        replace(check, found=_sentence([check.brief]))
        for level in _WORST_FIRST
        for check in told
        if check.level is level
    ]
    if parts:
        return Verdict(ok=False, sentence=_sentence(_briefs(parts)), parts=parts)
    return Verdict(ok=True, sentence=_sentence(["everything flows", *(check.brief for check in told)]), parts=[])


def _listed(found: Check | list[Check]) -> list[Check]:
    return found if isinstance(found, list) else [found]


def _briefs(parts: Sequence[Check]) -> Iterator[str]:
    """Who is not at work is said at once."""
    missing = [check.name for check in parts if check.name in KINDS]
    if missing:
        listed = ", ".join(missing[:-1])
        yield f"no {f'{listed} or ' if listed else ''}{missing[-1]} is at work"
    yield from (check.brief for check in parts if check.name not in KINDS)


def _sentence(briefs: Iterable[str]) -> str:
    said = "; ".join(briefs)
    return f"{said[0].upper()}{said[1:]}."
