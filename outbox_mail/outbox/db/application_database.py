"""Lets an application's functions use its own database, through Django or SQLAlchemy, in long-lived worker threads."""

import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from typing import Any, Final

lazy from sqlalchemy import event, orm

_CONNECTION_EXCEPTION: Final = "08000"
_UNAVAILABLE_SQLSTATES: Final = ("08", "25006", "530", "531", "532", "533", "57P", "58")
"""SQLSTATE prefixes that indicate an unavailable or temporarily read-only server."""

_sessions_by_thread: Final[dict[int, set[Any]]] = {}
"""The SQLAlchemy sessions that each thread has used during its current call."""


@contextmanager
def release_application_connections() -> Iterator[None]:
    """Release the thread's database connections after the block, as a web framework does after a request.

    Django's connections and scoped sessions belong to a thread, which would otherwise keep them even once they break.
    The main thread never delivers for a worker, so its connections, such as those of a test, are left alone.
    """
    if threading.current_thread() is threading.main_thread():
        yield
        return
    if "sqlalchemy.orm.session" in sys.modules:
        _track_sessions()
    _sessions_by_thread[thread := threading.get_ident()] = set()
    try:
        yield
    finally:
        # The function's outcome stands even if a connection is already broken.
        for session in _sessions_by_thread.pop(thread):
            with suppress(Exception):
                session.rollback()
        with suppress(Exception):
            if django_db := sys.modules.get("django.db"):
                django_db.connections.close_all()


@cache
def _track_sessions() -> None:

    def note_session(session: orm.Session, *_: object) -> None:
        _sessions_by_thread.get(threading.get_ident(), set()).add(session)

    event.listen(orm.Session, "after_begin", note_session)
    # A function that imports the ORM itself begins its first transaction before there is a listener.
    event.listen(orm.Session, "do_orm_execute", lambda state: note_session(state.session))


def is_database_unavailable(error: BaseException) -> bool:
    """Return whether an exception shows that a PostgreSQL server is unreachable or accepts no work for now."""
    return str(find_sqlstate(error)).startswith(_UNAVAILABLE_SQLSTATES)


def is_connection_lost(error: BaseException) -> bool:
    """Return whether the server or the network ended the connection, as opposed to the application closing it."""
    # psycopg raises OperationalError in both cases, and only the text differs.
    return is_database_unavailable(error) and "connection is closed" not in str(error)


def find_sqlstate(error: BaseException) -> str | None:
    """Return the SQLSTATE code of a database error, even if an ORM has wrapped it. Return None for other exceptions."""
    for cause in (error, getattr(error, "orig", None), error.__cause__):
        for name in ("sqlstate", "pgcode"):
            if hasattr(cause, name):
                disconnected = any(kind.__name__ == "OperationalError" for kind in type(cause).__mro__)
                return getattr(cause, name) or (_CONNECTION_EXCEPTION if disconnected else None)
    return None
