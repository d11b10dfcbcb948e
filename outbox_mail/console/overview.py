"""What the page tells, in one reading."""

from __future__ import annotations

import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any, Final
from uuid import UUID

import psycopg
from psycopg import Connection

from outbox_mail.mail.outbox import MAIL
from outbox_mail.mail.staging_safeguards import staging_of
from outbox_mail.operations.health import Verdict, verdict
from outbox_mail.operations.holds.pause_resume import Hold, unnamed
from outbox_mail.operations.messages.actions import DISCARDED
from outbox_mail.operations.status.overview import Overview, newest_failed, overview
from outbox_mail.operations.status.processes import Process
from outbox_mail.operations.status.providers import NamedProvider, Way, providers
from outbox_mail.outbox.db.connections import open_session
from outbox_mail.outbox.records import Outbox
from outbox_mail.settings import Settings

DEAD_LETTERS: Final = 20
_LOOKED_THROUGH: Final = 200
_CONNECT_SECONDS: Final = 5
_ANSWER_SECONDS: Final = 15
_FRESH_SECONDS: Final = 2.0


@dataclass(frozen=True, slots=True)
class Mode:
    """Whether real people get this mail, by the word of the workers that send it."""

    production: bool
    """Some worker at least sends to those whom the mail is for."""
    rules: Sequence[str]
    """Of the workers that are not in production."""
    workers: int
    """Who said so; when nobody is at work, the settings of this process did."""


@dataclass(frozen=True, slots=True)
class DeadLetter:
    """As much of a FAILED message as is nobody's secret."""

    id: UUID
    template: str
    """Or the kind of another channel's message."""
    error_code: str
    failed_at: datetime


@dataclass(frozen=True, slots=True)
class State:
    """One reading."""

    mode: Mode
    verdict: Verdict
    overview: Overview
    providers: Sequence[NamedProvider]
    routes: Sequence[Way]
    dead_letters: Sequence[DeadLetter]
    """The newest, without those that somebody discarded."""
    stale_seconds: float
    """A process without progress for longer is not at work."""

    def as_json(self) -> dict[str, Any]:
        """As ``status`` and ``providers`` tell it, with the mode and the dead letters."""
        return {
            "mode": self.mode,
            "verdict": self.verdict,
            **self.overview.as_json(),
            "providers": self.providers,
            "routes": self.routes,
            "dead_letters": self.dead_letters,
        }


class Reader:
    """Asks the database for one page at a time, and tells it to all who want it within two seconds.

    It keeps its session: a new one plans every question anew, which costs more than the answers.
    """

    def __init__(self, settings: Settings, outbox: Outbox = MAIL) -> None:
        self._settings, self._outbox = settings, outbox
        self._lock = threading.Lock()
        self._session: Connection[Any] | None = None
        self._last: State | Exception | None = None
        self._read_at = 0.0

    def __call__(self, within_seconds: float = _FRESH_SECONDS) -> State:
        """What was read so lately, else what is read now. Raises what the driver raises, or ``OutboxMailError``."""
        with self._lock:
            if isinstance(self._last, Exception):
                within_seconds = min(within_seconds, _FRESH_SECONDS)
            if self._last is None or time.monotonic() - self._read_at > within_seconds:
                try:
                    self._last = self._ask()
                except Exception as error:  # noqa: BLE001 - for all who wait, or each would wait anew for a silent server
                    self._last = error
                self._read_at = time.monotonic()
            if isinstance(self._last, Exception):
                raise self._last.with_traceback(None)
            return self._last

    def _ask(self) -> State:
        if self._session is not None:
            try:
                return _read(self._session, self._settings, self._outbox)
            except psycopg.OperationalError:
                # The server may have been restarted since.
                self._session.close()
        url = self._settings.database_url.get_secret_value()
        self._session = None
        self._session = open_session(
            url, part="console", connect_seconds=_CONNECT_SECONDS, answer_seconds=_ANSWER_SECONDS
        )
        return _read(self._session, self._settings, self._outbox)


def _read(connection: Connection[Any], settings: Settings, outbox: Outbox) -> State:
    judged = verdict(connection, settings)
    found = overview(connection, outbox)
    found = replace(found, holds=[unnamed(hold, outbox) for hold in without_answers(found.holds)])
    named, ways = providers(connection, settings) if outbox is MAIL else ([], [])
    named = [replace(one, holds=without_answers(one.holds)) for one in named]
    failed = newest_failed(connection, outbox, limit=_LOOKED_THROUGH)
    letters = [DeadLetter(*letter) for letter in failed if letter.error_code != DISCARDED]
    return State(
        _mode(found.processes, settings),
        judged,
        found,
        named,
        ways,
        letters[:DEAD_LETTERS],
        settings.health_stale_seconds,
    )


def without_answers(holds: Sequence[Hold]) -> list[Hold]:
    """With the code of a provider's failure alone: its answer may repeat the address that it was about."""
    return [replace(hold, reason=hold.error_code or "") if hold.kind == "breaker" else hold for hold in holds]


def _mode(processes: Sequence[Process], settings: Settings) -> Mode:
    at_work = [
        process.staging
        for process in processes
        if process.kind == "worker" and process.idle_seconds <= settings.health_stale_seconds
    ]
    own = staging_of(settings)
    said = set(at_work or [own.rule if own else None])
    return Mode(production=None in said, rules=sorted(rule for rule in said if rule), workers=len(at_work))
