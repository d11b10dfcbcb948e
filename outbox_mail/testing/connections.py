"""Inspects the connections and sessions that the application under test passes to outbox-mail."""

import inspect
from typing import Any, Final
from urllib.parse import quote, urlencode

from outbox_mail.outbox.write.drivers import is_asyncpg_connection
from outbox_mail.outbox.write.sessions import get_async_session_connection, get_session_connection

_PARAMETERS: Final = frozenset(
    ("host", "hostaddr", "port", "user", "dbname", "options", "sslmode", "sslrootcert", "sslcert", "sslkey")
)


def unwrap_connection(handle: Any) -> Any:
    """Return the connection behind a synchronous session or Django's proxy. Other objects are returned unchanged."""
    if hasattr(handle, "settings_dict"):
        with handle.cursor() as cursor:
            return cursor.db
    return get_session_connection(handle) if hasattr(handle, "get_bind") and not _is_async_session(handle) else handle


async def unwrap_async_connection(handle: Any) -> Any:
    """Return the connection behind an asynchronous session. Other objects are returned unchanged."""
    return await get_async_session_connection(handle) if _is_async_session(handle) else handle


def get_driver_connection(connection: Any) -> Any:
    """Return the psycopg or psycopg2 connection behind a synchronous connection of any kind."""
    if hasattr(connection, "settings_dict"):
        return connection.connection
    if hasattr(connection, "engine"):
        return connection.connection.driver_connection
    return connection


def is_sync_sqlite(connection: Any) -> bool:
    """Return whether ``connection`` is a Django or synchronous SQLAlchemy connection to SQLite."""
    return _is_sqlite(connection) and not hasattr(connection, "run_sync")


def is_async_sqlite(connection: Any) -> bool:
    """Return whether ``connection`` is an asynchronous SQLAlchemy connection to SQLite."""
    return _is_sqlite(connection) and hasattr(connection, "run_sync")


def _is_sqlite(connection: Any) -> bool:
    """Return whether ``connection`` is a Django or SQLAlchemy connection to SQLite."""
    if hasattr(connection, "exec_driver_sql"):
        return bool(connection.dialect.name == "sqlite")
    return getattr(connection, "vendor", None) == "sqlite"


def _is_async_session(handle: Any) -> bool:
    return hasattr(handle, "get_bind") and inspect.iscoroutinefunction(handle.connection)


def get_database_url(connection: Any) -> str:
    """Build a URL for opening another connection to the same database."""
    if is_asyncpg_connection(connection):
        address, login = connection._addr, connection._params  # noqa: SLF001 - no public equivalent
        host, port = address.rsplit("/.s.PGSQL.", 1) if isinstance(address, str) else address
        return _build_url(
            {"host": host, "port": port, "user": login.user, "password": login.password, "dbname": login.database}
        )
    if hasattr(connection, "settings_dict"):
        connection = connection.connection
    engine = getattr(connection, "engine", None)
    if engine is not None:
        driver = connection.connection.driver_connection
        if not hasattr(driver, "info"):
            url = engine.url
            given = {"host": url.host, "port": url.port, "user": url.username, "dbname": url.database}
            return _build_url(given | {"password": url.password})
        connection = driver
    info = connection.info
    parameters = info.get_parameters() if hasattr(info, "get_parameters") else info.dsn_parameters
    known = {name: value for name, value in parameters.items() if name in _PARAMETERS}
    return _build_url(known | {"password": info.password})


def _build_url(parameters: dict[str, Any]) -> str:
    given = {name: value for name, value in parameters.items() if value}
    return f"postgresql://?{urlencode(given, quote_via=quote)}"
