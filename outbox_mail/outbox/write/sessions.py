"""Selects the connection of a SQLAlchemy session on which the outbox is written."""

import sys
from functools import cache
from typing import TYPE_CHECKING, Any

from outbox_mail.errors import InvalidRequestError

if TYPE_CHECKING:
    from sqlalchemy import Update


def get_session_connection(session: Any) -> Any:
    """Return the session's connection. This begins its transaction if necessary, but flushes nothing."""
    try:
        return session.connection(bind_arguments={"clause": _make_dummy_update()})
    except sys.modules["sqlalchemy.exc"].UnboundExecutionError:
        return session.connection(bind_arguments={"bind": _find_only_bind(session)})


async def get_async_session_connection(session: Any) -> Any:
    """Return the ``AsyncConnection`` of an asynchronous session. See ``get_session_connection()``."""
    try:
        return await session.connection(bind_arguments={"clause": _make_dummy_update()})
    except sys.modules["sqlalchemy.exc"].UnboundExecutionError:
        return await session.connection(bind_arguments={"bind": _find_only_bind(session)})


@cache
def _make_dummy_update() -> Update:
    """Return a statement that makes a SQLAlchemy session choose the primary database, not a read replica."""
    sqlalchemy = sys.modules["sqlalchemy"]
    write: Update = sqlalchemy.update(sqlalchemy.table("outbox"))
    return write


def _find_only_bind(session: Any) -> Any:
    """Return the only PostgreSQL engine or connection in the session's ``binds``.

    If no bind uses PostgreSQL, all binds are considered. Raises ``InvalidRequestError`` unless exactly one qualifies.
    """
    if callable(session):
        session = session()  # A scoped session.
    session = getattr(session, "sync_session", session)
    binds = set(session.binds.values())
    candidates = {bind for bind in binds if bind.dialect.name == "postgresql"}
    if not candidates:
        candidates = binds
    if len(candidates) != 1:
        raise InvalidRequestError(
            "handle",
            f"cannot choose a database, because the session has no default bind and {len(candidates)} other binds",
            'Set bind= on the session, or pass session.connection(bind_arguments={"mapper": YourModel})',
        ) from None
    return candidates.pop()
