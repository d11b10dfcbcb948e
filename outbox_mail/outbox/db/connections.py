"""How each part of the service connects to PostgreSQL, so that settings of the role or the database don't matter."""

from __future__ import annotations

import os
import select
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final, Self

import psycopg
from psycopg import Connection
from psycopg.abc import RV, PQGen
from psycopg.conninfo import conninfo_to_dict
from psycopg.types.json import set_json_loads

from outbox_mail.outbox.db.json import from_json
from outbox_mail.outbox.db.timeouts import BY_INDEX, set_for_transaction

ENCODING: Final = "utf8"
"""What every session is opened with as ``client_encoding``. Poolers pass it on."""

KEEPALIVES: Final[Mapping[str, Any]] = {
    "keepalives": 1,
    "keepalives_idle": 10,
    "keepalives_interval": 5,
    "keepalives_count": 3,
    # The same for one that goes while it is being sent something.
    "tcp_user_timeout": 25_000,
}
"""libpq's options by which a server that is gone without a word is missed after 25 seconds, and not after two hours."""

LOOK_SECONDS: Final = 10.0
_HOUR_SECONDS: Final = 3600.0

_ALWAYS: Final = {
    # A pool keeps sessions that nobody uses for a while, and the relay one on which it listens.
    "idle_session_timeout": "0",
    # Whoever loses a race for a row must find it changed, and not an error.
    "default_transaction_isolation": "read\\ committed",
    # Else a list with a missing value can't be written.
    "array_nulls": "on",
    # No setting of PostgreSQL's: it tells that the others arrived.
    "outbox_mail.session": "kept",
}


def open_session(
    url: str, *, part: str, connect_seconds: int, answer_seconds: float | None = None, **options: Any
) -> BoundedConnection:
    """A session in autocommit for a few questions, which also works behind a transaction pooler.

    ``part`` is who asks, shown in ``pg_stat_activity``; ``options`` are libpq's. No answer is waited for longer than
    ``answer_seconds``, by default a minute, whatever happened to the server or the network. Raises
    ``psycopg.OperationalError``.
    """
    connection = BoundedConnection.connect(
        url,
        autocommit=True,
        prepare_threshold=None,
        connect_timeout=connect_seconds,
        client_encoding=ENCODING,
        application_name=f"outbox-mail {part}".rstrip(),
        **{**KEEPALIVES, **options},
    )
    if answer_seconds is not None:
        connection.answer_seconds = answer_seconds
    _write_dates_plainly(connection)
    return connection


class Sessions:
    """Sessions in autocommit that bound connecting and each answer by ``timeout_seconds``, and each lock by a third.

    A prepared plan made while the table was empty must not turn into a scan of the whole of it: they go by indexes.
    ``parameters`` are further ones of the server. ``pooler``: behind a transaction pooler, where nothing may be
    prepared and no parameter of the session set. One that nobody told of is noticed.
    """

    def __init__(
        self, url: str, *, part: str, timeout_seconds: float, parameters: Mapping[str, str], pooler: bool
    ) -> None:
        self._url, self._pooler, self._answer_seconds = url, pooler, timeout_seconds * 1.5
        self._parameters = {
            "statement_timeout": f"{timeout_seconds * 1000:.0f}",
            "lock_timeout": f"{timeout_seconds * 1000 / 3:.0f}",
            **BY_INDEX,
            **parameters,
        }
        self.arguments: Final[Mapping[str, Any]] = {
            "autocommit": True,
            "prepare_threshold": 0,
            "connect_timeout": max(2, round(timeout_seconds)),
            "application_name": f"outbox-mail {part}",
            **KEEPALIVES,
            "tcp_user_timeout": round(timeout_seconds * 1000),
            "client_encoding": ENCODING,
            "options": _session_options(url, self._parameters, pooler=pooler),
        }
        """For ``BoundedConnection.connect``; what it returns is handed to ``configure``."""

    def configure(self, connection: BoundedConnection) -> None:
        """Make a new connection one of these sessions."""
        connection.answer_seconds = self._answer_seconds
        self._pooler = self._pooler or not has_options(connection)
        if self._pooler:
            connection.prepare_threshold = None
        _write_dates_plainly(connection)

    def open(self) -> BoundedConnection:
        """A session. Raises ``psycopg.OperationalError`` when connecting fails or takes too long."""
        connection = BoundedConnection.connect(self._url, **self.arguments)
        self.configure(connection)
        return connection

    @contextmanager
    def limits(self, connection: Connection[Any]) -> Iterator[None]:
        """Statements in here have the limits: those of the session, or behind a pooler those of one transaction."""
        if self._pooler:
            with connection.transaction():
                set_for_transaction(connection, self._parameters)
                yield
        else:
            yield


class BoundedConnection(Connection[Any]):
    """A connection that gives up waiting for an answer after ``answer_seconds``, and closes itself then.

    JSON is read by ``from_json``.

    The server's own time limits don't help when its answer never arrives: behind a half-open connection, or a proxy
    that stalls.
    """

    answer_seconds: float = 60.0
    look: Callable[[], None] | None = None
    """Called every ``LOOK_SECONDS`` while an answer is waited for. What it raises ends that."""

    def __init__(self, pgconn: psycopg.pq.abc.PGconn) -> None:
        super().__init__(pgconn)
        set_json_loads(from_json, self)

    @classmethod
    def connect(cls, conninfo: str = "", **options: Any) -> Self:
        """As psycopg's. Where a pooler refuses parameters for the session, one without them."""
        try:
            return super().connect(conninfo, **options)
        except psycopg.OperationalError as error:
            if not _refuses_options(error):
                raise
        options["options"] = _session_options(conninfo, {}, pooler=True)
        return super().connect(conninfo, **options)

    def wait(self, gen: PQGen[RV], interval: float = 0.1, timeout: float | None = None) -> RV:
        """Wait for the answer, ``timeout`` or else ``answer_seconds``; then raise ``psycopg.OperationalError``."""
        if timeout is not None:
            return super().wait(gen, interval, timeout)
        if self.look is not None:
            gen = _looking(gen, self.look)
        try:
            return super().wait(gen, interval, self.answer_seconds)
        except psycopg.OperationalError as error:
            # psycopg's own exception for this has no public name; every other one carries the server's SQLSTATE, or
            # comes with a connection that is closed already.
            if error.sqlstate is not None or self.closed:
                raise
            self.close()
            raise psycopg.OperationalError(f"no answer within {self.answer_seconds:g} s") from error


def _looking(gen: PQGen[RV], look: Callable[[], None]) -> PQGen[RV]:
    """``gen``, which psycopg resumes several times a second, also while nothing has come."""
    look_at = time.monotonic() + LOOK_SECONDS
    try:
        wanted = next(gen)
        while True:
            ready = yield wanted
            if not ready and time.monotonic() > look_at:
                look()
                look_at = time.monotonic() + LOOK_SECONDS
            wanted = gen.send(ready)
    except StopIteration as end:
        answer: RV = end.value
        return answer


@contextmanager
def patient(connection: Connection[Any]) -> Iterator[None]:
    """In here an answer may take an hour: for statements that read a whole table."""
    if not isinstance(connection, BoundedConnection):
        yield
        return
    usual, connection.answer_seconds = connection.answer_seconds, _HOUR_SECONDS
    try:
        yield
    finally:
        connection.answer_seconds = usual


def is_alive(connection: Connection[Any]) -> bool:
    """Whether the server has left open a session that nobody asks anything: it speaks to such a one only to end it."""
    if connection.closed:
        return False
    said = select.poll()
    said.register(connection.fileno(), select.POLLIN)
    return not said.poll(0)


def has_options(connection: Connection[Any]) -> bool:
    """Whether the session was given its ``_session_options``.

    PgBouncer refuses them, or ignores them if it is told to. Each transaction may then meet another session, so
    nothing may be prepared.
    """
    asked = connection.execute("SELECT current_setting('outbox_mail.session', true)", prepare=False)
    return asked.fetchone() == ("kept",)


def _session_options(url: str, parameters: Mapping[str, str], *, pooler: bool) -> str:
    """libpq's ``options``: what the URL gives itself, such as a ``search_path``, and server parameters for the session.

    A transaction pooler refuses parameters, so behind one only the URL's own are left.
    """
    own = str(conninfo_to_dict(url).get("options") or os.environ.get("PGOPTIONS", ""))
    ours = {} if pooler else {**_ALWAYS, **parameters}
    return " ".join([own, *(f"-c {name}={value}" for name, value in ours.items())]).strip()


def _refuses_options(error: psycopg.Error) -> bool:
    """Whether it is a pooler's answer to ``_session_options``: that of PgBouncer, or of Amazon's RDS Proxy."""
    return any(words in str(error) for words in ("unsupported startup parameter", "command-line options"))


def _write_dates_plainly(connection: Connection[Any]) -> None:
    """Have dates written in ISO style, the only one that psycopg reads. Asks nothing where it is so already.

    The connection is in autocommit. PgBouncer keeps this for its client, whatever server session comes next.
    """
    if not (connection.info.parameter_status("DateStyle") or "ISO").startswith("ISO"):
        connection.execute("SET DateStyle TO 'ISO'")
