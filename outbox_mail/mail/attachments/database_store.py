"""The attachment store in the ``email_outbox_files`` table, which needs no setting."""

import io
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from typing import TYPE_CHECKING, Any, Final, Self
from uuid import UUID

import psycopg
from psycopg import Connection

from outbox_mail.errors import AttachmentError, DatabaseUnavailableError, ErrorClass
from outbox_mail.mail.attachments.store_interface import FileTooLargeError
from outbox_mail.outbox.db.connection_quota import ConnectionQuota

if TYPE_CHECKING:
    from outbox_mail.outbox.db.pool import Database

_TABLE: Final = "email_outbox_files"
_CHUNK_BYTES: Final = 1 << 20

# octet_length() reads only the value's header, so a file above the limit is never fetched.
_READ_SQL: Final = f"""
    SELECT octet_length(content), CASE WHEN octet_length(content) <= %(max_bytes)s::bigint
        THEN substring(content FROM %(offset)s::integer + 1 FOR {_CHUNK_BYTES}) END
    FROM {_TABLE} WHERE id = %(id)s::uuid"""


class DatabaseStore:
    """Reads and deletes the files that producers wrote in their own transactions.

    A connection is borrowed for one statement at a time. Any database error raises a retryable ``AttachmentError``.
    """

    def __init__(self, connect: Callable[[], AbstractContextManager[Connection[Any]]]) -> None:
        self._connect = connect

    @classmethod
    def from_pool(cls, database: Database, *, max_connections: int, timeout_seconds: float) -> Self:
        """Return a store that uses at most ``max_connections`` of the pool, and waits ``timeout_seconds`` for one."""
        quota = ConnectionQuota(max_connections)

        @contextmanager
        def connect() -> Iterator[Connection[Any]]:
            if not quota.acquire(timeout_seconds):
                raise _build_unavailable_error("other reads have not finished. Check PostgreSQL for locks")
            try:
                with database.connection() as connection:
                    yield connection
            finally:
                quota.release()

        return cls(connect)

    @classmethod
    def from_connection(cls, connection: Connection[Any]) -> Self:
        """Return a store that uses the caller's connection. An error does not abort the caller's transaction."""

        @contextmanager
        def connect() -> Iterator[Connection[Any]]:
            with connection.transaction():
                yield connection

        return cls(connect)

    def read(self, parts: tuple[str, ...], max_bytes: int, timeout_seconds: float | None) -> bytes:
        """Return the content of the file whose id is ``parts[0]``.

        Each chunk is a statement of its own, so that a large file keeps no other email waiting for the connection.
        """
        deadline = None if timeout_seconds is None else time.monotonic() + timeout_seconds
        content = io.BytesIO()
        while rows := self._execute(_READ_SQL, {"id": parts[0], "max_bytes": max_bytes, "offset": content.tell()}):
            [(size_bytes, chunk)] = rows
            if size_bytes > max_bytes:
                raise FileTooLargeError(size_bytes)
            content.write(chunk)
            if content.tell() >= size_bytes:
                return content.getvalue()
            if deadline is not None and time.monotonic() > deadline:
                raise _build_unavailable_error("the read timed out. Check whether PostgreSQL is responding slowly")
        raise FileNotFoundError

    def remove(self, file_id: UUID) -> bool:
        """Delete a file, and return whether it existed."""
        return bool(self._execute(f"DELETE FROM {_TABLE} WHERE id = %(id)s RETURNING id", {"id": file_id}))

    def _execute(self, sql: str, parameters: Mapping[str, Any]) -> list[Any]:
        try:
            with self._connect() as connection:
                return connection.execute(sql, parameters, binary=True).fetchall()
        except psycopg.errors.UndefinedTable:
            raise _build_unavailable_error("the table does not exist. Run: outbox-mail migrate") from None
        except psycopg.errors.InsufficientPrivilege:
            raise _build_unavailable_error("permission denied. Run: outbox-mail migrate --roles") from None
        except (DatabaseUnavailableError, psycopg.Error) as error:
            raise _build_unavailable_error(
                f"the query failed ({type(error).__name__}). Check that PostgreSQL is running, and look for locks"
            ) from None


def _build_unavailable_error(problem: str) -> AttachmentError:
    return AttachmentError("attachment_store_unavailable", f"{_TABLE}: {problem}", error_class=ErrorClass.UNAVAILABLE)
