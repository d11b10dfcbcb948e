"""Work on many messages that goes on in the background while its page shows how far it is."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final
from uuid import UUID

import psycopg

from outbox_mail.console.errors import problem_of
from outbox_mail.console.token_store import Kept
from outbox_mail.errors import OutboxMailError, RefusedError
from outbox_mail.operations.filters import Filter
from outbox_mail.operations.messages.actions import Action, act_on_all
from outbox_mail.operations.messages.canary import act_after_trial
from outbox_mail.outbox.db.connections import open_session

MOST_AT_ONCE: Final = 3
_CONNECT_SECONDS: Final = 5


@dataclass(frozen=True, slots=True)
class Selection:
    """The action and the messages that a confirmation page offered."""

    action: Action
    description: str
    wanted: Filter
    ids: Sequence[UUID]


@dataclass(slots=True)
class Run:
    """One action on many messages. Its thread writes, its page reads."""

    action: Action
    about: str
    """The filter in words."""
    wanted: Filter
    ids: Sequence[UUID]
    by: str
    reason: str
    rate: float | None
    trial: bool
    """The others only follow when the first has got through."""
    seen: int = 0
    done: int | None = None
    """To how many it was done; None: it is under way."""
    problem: str = ""
    stopped: threading.Event = field(default_factory=threading.Event)

    @property
    def is_over(self) -> bool:
        """Whether nothing more will happen."""
        return self.done is not None or bool(self.problem)


class Runs:
    """Those of this process. When it ends, what they did stays done, and the journal has who began them."""

    def __init__(self, url: str) -> None:
        self._url = url
        self._running: dict[str, Run] = {}
        self._lock = threading.Lock()
        self.kept: Kept[Run] = Kept()

    def start(self, run: Run) -> str:
        """Begin, and return the name under which ``kept`` has it. Raises ``RefusedError`` while too many run."""
        with self._lock:
            others = self.under_way()
            if len(others) >= MOST_AT_ONCE:
                raise RefusedError(f"{MOST_AT_ONCE} others run already. Wait for one of them, or stop it")
            name = self.kept.keep(run)
            self._running = {**others, name: run}
        threading.Thread(target=self._work, args=[run], name="run", daemon=True).start()
        return name

    def under_way(self) -> dict[str, Run]:
        """Those that are not over, by name."""
        return {name: run for name, run in self._running.items() if not run.is_over}

    def _work(self, run: Run) -> None:
        def go_on(seen: int, _total: int) -> bool:
            run.seen = seen
            return not run.stopped.is_set()

        do = act_after_trial if run.trial else act_on_all
        try:
            with open_session(self._url, part="console", connect_seconds=_CONNECT_SECONDS) as connection:
                done = do(
                    connection,
                    run.action,
                    run.ids,
                    by=run.by,
                    reason=run.reason,
                    outbox=run.wanted.outbox,
                    wanted=run.wanted,
                    rate=run.rate,
                    on_progress=go_on,
                )
            run.done = len(done)
        except (OutboxMailError, psycopg.Error) as error:
            run.problem = problem_of(error)
