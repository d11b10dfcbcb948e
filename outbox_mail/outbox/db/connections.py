"""Opens PostgreSQL connections that behave the same regardless of role and database settings."""

import os
import select
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final, Self

import psycopg
from psycopg import Connection
from psycopg.abc import RV, PQGen
from psycopg.conninfo import conninfo_to_dict
from psycopg.types.json import set_json_loads

from outbox_mail.config.secret_files import get_latest_secret, reload_secret
from outbox_mail.outbox.db.json import from_json
from outbox_mail.outbox.db.prepared import PoolerConnection, PreparedStatementSupport, begin_with_settings
from outbox_mail.outbox.db.qualifying_cursor import use_qualifying_cursors
from outbox_mail.outbox.db.read_only import DO_NOT_RESTART, NO_WRITABLE_HOST, is_read_only_host_error
from outbox_mail.outbox.db.timeouts import INDEX_SCAN_SETTINGS

ENCODING: Final = "utf8"
"""The ``client_encoding`` of every connection. The URL cannot change it, because messages may contain any text."""

KEEPALIVES: Final[Mapping[str, Any]] = {
    "keepalives": 1,
    "keepalives_idle": 10,
    "keepalives_interval": 5,
    "keepalives_count": 3,
    # Apply the same 25-second limit when the server does not acknowledge sent data.
    "tcp_user_timeout": 25_000,
}
"""libpq options that detect a dead server after 25 seconds instead of two hours."""

WAIT_CALLBACK_SECONDS: Final = 10.0
_HOUR_SECONDS: Final = 3600.0

_REQUIRED_PARAMETERS: Final = {
    # Pooled connections and the relay's LISTEN connection can be idle for a long time.
    "idle_session_timeout": "0",
    # The loser of a race for a row must see the updated row, not a serialization error.
    "default_transaction_isolation": "read\\ committed",
    # Required to write arrays that contain NULL.
    "array_nulls": "on",
    # A custom marker that shows whether these parameters reached the server.
    "outbox_mail.session": "kept",
}


def merge_url_options(url: str, **defaults: Any) -> dict[str, Any]:
    """Return the given libpq options, overridden by any values that the database URL sets for them.

    By default, psycopg does the opposite and lets keyword arguments override the URL.
    """
    given = conninfo_to_dict(url)
    if "fallback_application_name" in given:
        defaults.pop("application_name", None)
    return {name: given.get(name, default) for name, default in defaults.items()}


def open_session(
    url: str, *, part: str, connect_seconds: int, response_timeout_seconds: float | None = None, **options: Any
) -> TimeoutConnection:
    """Open an autocommit connection. It also works through a transaction pooler such as PgBouncer.

    ``part`` is the component name to show in ``pg_stat_activity``. Extra keyword arguments are passed to libpq.
    Options in the URL take precedence. Raises ``psycopg.OperationalError`` if connecting fails.
    """
    connection = TimeoutConnection.connect(
        url,
        autocommit=True,
        prepare_threshold=None,
        client_encoding=ENCODING,
        **merge_url_options(
            url,
            connect_timeout=connect_seconds,
            application_name=f"outbox-mail {part}".rstrip(),
            **{**KEEPALIVES, **options},
        ),
    )
    if response_timeout_seconds is not None:
        connection.response_timeout_seconds = response_timeout_seconds
    use_qualifying_cursors(connection)
    _set_iso_date_style(connection)
    return connection


class SessionFactory:
    """Creates autocommit PostgreSQL connections with connect, statement and lock timeouts.

    Sequential scans are disabled, because a statement prepared while a table is empty would keep scanning the whole
    table after it has grown.

    Pass ``pooler=True`` when connecting through a transaction pooler such as PgBouncer.
    """

    def __init__(
        self, url: str, *, part: str, timeout_seconds: float, parameters: Mapping[str, str], pooler: bool
    ) -> None:
        self._url = url
        self._pooler = pooler
        self._response_timeout_seconds = timeout_seconds * 1.5
        self._parameters = {
            "statement_timeout": f"{timeout_seconds * 1000:.0f}",
            "lock_timeout": f"{timeout_seconds * 1000 / 3:.0f}",
            **INDEX_SCAN_SETTINGS,
            **parameters,
        }
        self.arguments: Final[Mapping[str, Any]] = {
            "autocommit": True,
            "prepare_threshold": 0,
            **merge_url_options(
                url,
                connect_timeout=max(2, round(timeout_seconds)),
                application_name=f"outbox-mail {part}",
                **{**KEEPALIVES, "tcp_user_timeout": round(timeout_seconds * 1000)},
            ),
            "client_encoding": ENCODING,
            "options": _build_session_options(url, self._parameters, pooler=pooler),
        }
        """Arguments for ``TimeoutConnection.connect``. Pass the new connection to ``configure``."""
        self._prepared_statements: PreparedStatementSupport | None = None
        # A pooler that was only detected may be in session mode, with no server connection to spare for the probe.
        if pooler:
            self._prepared_statements = PreparedStatementSupport(self._connect, {**INDEX_SCAN_SETTINGS, **parameters})

    def configure(self, connection: TimeoutConnection) -> None:
        """Set the response timeout, cursors and date style of a new connection.

        Behind a pooler, prepared statements are disabled, unless it was declared and proves that it supports them.
        """
        connection.response_timeout_seconds = self._response_timeout_seconds
        use_qualifying_cursors(connection)
        self._pooler = self._pooler or not has_session_options(connection)
        if self._pooler:
            connection.prepare_threshold = None
        if self._prepared_statements is not None:
            self._prepared_statements.enable_if_supported(connection)
        _set_iso_date_style(connection)

    def open(self) -> TimeoutConnection:
        """Open a connection. Raise ``psycopg.OperationalError`` if connecting fails or times out."""
        connection = self._connect()
        self.configure(connection)
        return connection

    def _connect(self) -> TimeoutConnection:
        connection = TimeoutConnection.connect(self._url, **self.arguments)
        connection.response_timeout_seconds = self._response_timeout_seconds
        return connection

    @contextmanager
    def apply_timeouts(self, connection: Connection[Any]) -> Iterator[None]:
        """Ensure that the timeouts and PostgreSQL settings apply within a ``with`` block.

        A transaction pooler does not keep session settings, so behind a pooler the block runs in a transaction that
        sets them.
        """
        if self._pooler:
            with begin_with_settings(connection, self._parameters):
                yield
        else:
            yield


class TimeoutConnection(PoolerConnection):
    """A connection that closes itself if no response arrives within ``response_timeout_seconds``.

    Server-side timeouts do not help with a half-open connection or a stalled proxy. JSON is decoded by ``from_json``.
    """

    response_timeout_seconds: float = 60.0
    on_wait: Callable[[], None] | None = None
    """Called every ``WAIT_CALLBACK_SECONDS`` while waiting for a response. It may raise to abort the wait."""

    def __init__(self, pgconn: psycopg.pq.abc.PGconn) -> None:
        super().__init__(pgconn)
        set_json_loads(from_json, self)

    @classmethod
    def connect(cls, conninfo: str = "", **options: Any) -> Self:
        """Open a connection. If that fails and the URL's secret file has changed, retry with the new URL."""
        url = get_latest_secret(conninfo)
        try:
            return cls._connect_to(url, options)
        except psycopg.OperationalError:
            if reload_secret(conninfo) == url:
                raise
        return cls._connect_to(get_latest_secret(conninfo), options)

    @classmethod
    def _connect_to(cls, conninfo: str, options: dict[str, Any]) -> Self:
        """Open a connection. If a pooler such as PgBouncer rejects the session settings, retry without them."""
        try:
            return super().connect(conninfo, **options)
        except psycopg.OperationalError as error:
            if is_read_only_host_error(error):
                # Logs and commands show only the first line, in which psycopg describes the last host that it tried.
                raise psycopg.OperationalError(f"{NO_WRITABLE_HOST}. {DO_NOT_RESTART}\n{error}") from error
            if not _is_startup_options_error(error):
                raise
        options["options"] = _build_session_options(conninfo, {}, pooler=True)
        return super().connect(conninfo, **options)

    def wait(self, gen: PQGen[RV], interval: float = 0.1, timeout: float | None = None) -> RV:
        """Wait for the server's response. Raise ``psycopg.OperationalError`` on timeout."""
        if timeout is not None:  # The caller has its own limit, as notifies() does.
            return super().wait(gen, interval, timeout)
        return super().wait(limit_wait(gen, self.pgconn, self.response_timeout_seconds, self.on_wait), interval)


def limit_wait(
    gen: PQGen[RV], pgconn: psycopg.pq.abc.PGconn, timeout_seconds: float, on_wait: Callable[[], None] | None = None
) -> PQGen[RV]:
    """Wrap a psycopg I/O generator so that it closes the connection and raises ``OperationalError`` on timeout.

    Until then, ``on_wait`` is called periodically. This works because psycopg resumes the generator several times a
    second, even if no data has arrived.
    """
    started_at = time.monotonic()
    callback_at = started_at + WAIT_CALLBACK_SECONDS
    try:
        wanted = next(gen)
        while True:
            ready = yield wanted
            wanted = gen.send(ready)
            if on_wait is not None and time.monotonic() > callback_at:
                on_wait()
                callback_at = time.monotonic() + WAIT_CALLBACK_SECONDS
            if time.monotonic() - started_at >= timeout_seconds:
                pgconn.finish()
                raise psycopg.OperationalError(
                    f"the database sent no response within {timeout_seconds:g} s. "
                    "Check the server's load and the network connection"
                )
    except StopIteration as end:
        result: RV = end.value
        return result


@contextmanager
def extend_timeout(connection: Connection[Any]) -> Iterator[None]:
    """Extend the response timeout to one hour within a ``with`` block, for statements that scan a whole table."""
    if not isinstance(connection, TimeoutConnection):
        yield
        return
    previous = connection.response_timeout_seconds
    connection.response_timeout_seconds = _HOUR_SECONDS
    try:
        yield
    finally:
        connection.response_timeout_seconds = previous


def is_alive(connection: Connection[Any]) -> bool:
    """Return whether an idle connection is still usable.

    Unread data on an idle connection is taken as a sign that the server is closing the connection.
    """
    if connection.closed:
        return False
    if sys.platform == "win32":
        readable = select.select([connection.fileno()], [], [], 0)[0]
    else:
        poller = select.poll()
        poller.register(connection.fileno(), select.POLLIN)
        readable = poller.poll(0)
    return not readable


def has_session_options(connection: Connection[Any]) -> bool:
    """Return whether the session settings that were passed when connecting have reached PostgreSQL.

    False indicates a pooler such as PgBouncer, which rejects or ignores these settings. Each transaction may then
    run on a different server connection.
    """
    cursor = connection.execute("SELECT current_setting('outbox_mail.session', true)", prepare=False)
    return cursor.fetchone() == ("kept",)


def _build_session_options(url: str, parameters: Mapping[str, str], *, pooler: bool) -> str:
    """Return the libpq ``options`` string, which combines the options in the URL with the session settings.

    If ``pooler`` is true, the session settings are omitted, because a transaction pooler would reject them.
    """
    url_options = str(conninfo_to_dict(url).get("options") or "")
    inherited = "" if url_options else os.environ.get("PGOPTIONS", "")
    if pooler:
        return url_options or inherited
    # The last value of a setting wins.
    ordered = (inherited, _format_options(parameters), url_options, _format_options(_REQUIRED_PARAMETERS))
    return " ".join(filter(None, ordered))


def _format_options(parameters: Mapping[str, str]) -> str:
    return " ".join(f"-c {name}={value}" for name, value in parameters.items())


def _is_startup_options_error(error: psycopg.Error) -> bool:
    """Return whether the error means that PgBouncer or Amazon RDS Proxy rejected the startup options."""
    return any(phrase in str(error) for phrase in ("unsupported startup parameter", "command-line options"))


def _set_iso_date_style(connection: Connection[Any]) -> None:
    """Set the connection's ``DateStyle`` to ISO if necessary, because psycopg requires it to parse timestamps.

    The connection must be in autocommit mode. PgBouncer preserves this setting between transactions.
    """
    date_style = connection.info.parameter_status("DateStyle")
    if date_style and not date_style.startswith("ISO"):
        connection.execute("SET DateStyle TO 'ISO'")
