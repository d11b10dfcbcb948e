"""Background jobs for bulk actions, with progress reporting."""

import secrets
import threading
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final
from uuid import UUID

import psycopg

from outbox_mail.console.errors import describe_error
from outbox_mail.errors import OutboxMailError, RefusedError
from outbox_mail.operations.filters import MessageFilter
from outbox_mail.operations.messages.actions import CANCEL, MessageAction
from outbox_mail.operations.messages.selection import ActionResult, apply_to_selection
from outbox_mail.outbox.db.connections import open_session

MAX_CONCURRENT_JOBS: Final = 3
_MAX_FINISHED_JOBS: Final = 100
_CONNECT_SECONDS: Final = 5
_UUID_BYTES: Final = 16


@dataclass(frozen=True, slots=True)
class BulkSelection:
    """A bulk action that is awaiting confirmation, and the messages that it will affect."""

    action: MessageAction
    description: str
    criteria: MessageFilter
    packed_ids: bytes
    """The result of ``pack_ids()``. Unconfirmed selections are kept, and UUID objects need six times the memory."""
    warning: str = ""
    """A warning about the messages that the search could not examine."""

    @property
    def ids(self) -> list[UUID]:
        """The ids of the selected messages."""
        starts = range(0, len(self.packed_ids), _UUID_BYTES)
        return [UUID(bytes=self.packed_ids[start : start + _UUID_BYTES]) for start in starts]


def pack_ids(ids: Sequence[UUID]) -> bytes:
    """Return the ids in the compact form that ``BulkSelection`` stores."""
    return b"".join(id_.bytes for id_ in ids)


@dataclass(slots=True)
class BulkJob:
    """The state of a bulk action. A background thread updates it, and the progress page displays it."""

    action: MessageAction
    about: str
    """A human-readable summary of the search filter that selected the messages."""
    criteria: MessageFilter
    ids: Sequence[UUID]
    by: str
    reason: str
    rate: float | None
    trial: bool
    """Whether to wait until the first message is sent before processing the rest."""
    warning: str = ""
    """The ``BulkSelection``'s warning, which the result repeats."""
    seen: int = 0
    result: ActionResult | None = None
    """None while the job is running, or if it ended with a ``problem``."""
    problem: str = ""
    stopped: threading.Event = field(default_factory=threading.Event)

    @property
    def is_finished(self) -> bool:
        """Whether the job has finished or failed."""
        return self.result is not None or bool(self.problem)


class BulkJobRunner:
    """Runs bulk jobs in background threads.

    If the process exits during a job, the changes made so far and their audit log entries are kept.
    """

    def __init__(self, url: str) -> None:
        self._url = url
        self._jobs: dict[str, BulkJob] = {}
        self._lock = threading.Lock()

    def start(self, run: BulkJob) -> str:
        """Start a job and return the token that identifies it.

        Raises ``RefusedError`` if too many jobs are running, except for a cancellation, which is urgent and brief.
        """
        with self._lock:
            others = self.list_running()
            if len(others) >= MAX_CONCURRENT_JOBS and run.action is not CANCEL:
                raise RefusedError(
                    f"{MAX_CONCURRENT_JOBS} bulk jobs are already running. Wait for one to finish, or stop one"
                )
            finished = [(name, job) for name, job in self._jobs.items() if name not in others]
            name = secrets.token_urlsafe(16)
            self._jobs = {**dict(finished[-_MAX_FINISHED_JOBS:]), **others, name: run}
        threading.Thread(target=self._run_job, args=[run], name="run", daemon=True).start()
        return name

    def find(self, name: str) -> BulkJob | None:
        """Return the running or recently finished job with this token. A running job never expires."""
        return self._jobs.get(name)

    def list_running(self) -> dict[str, BulkJob]:
        """Return the jobs that are still running, keyed by job token."""
        return {name: run for name, run in self._jobs.items() if not run.is_finished}

    def _run_job(self, run: BulkJob) -> None:
        def on_progress(seen: int, _total: int) -> bool:
            run.seen = seen
            return not run.stopped.is_set()

        try:
            with open_session(self._url, part="console", connect_seconds=_CONNECT_SECONDS) as connection:
                result = apply_to_selection(
                    connection,
                    run.action,
                    run.ids,
                    by=run.by,
                    reason=run.reason,
                    outbox=run.criteria.outbox,
                    criteria=run.criteria,
                    rate=run.rate,
                    canary=run.trial,
                    on_progress=on_progress,
                )
            run.result = result
        except (OutboxMailError, psycopg.Error) as error:
            run.problem = describe_error(error)
