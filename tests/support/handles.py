"""Every kind of connection that a producer may pass, each with a transaction of its own."""

from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Any, Final

import asyncpg
import psycopg
import psycopg2
import sqlalchemy as sa
from psycopg.rows import dict_row
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker

Handle = Callable[[str], Any]


def driver_url(url: str, driver: str) -> str:
    """Return the SQLAlchemy URL for a driver."""
    return url.replace("postgresql://", f"postgresql+{driver}://")


@contextmanager
def sqlalchemy_session(url: str) -> Iterator[Any]:
    engine = sa.create_engine(driver_url(url, "psycopg"))
    with Session(engine) as session:
        yield session
    engine.dispose()


@contextmanager
def sqlalchemy_scoped_session(url: str) -> Iterator[Any]:
    engine = sa.create_engine(driver_url(url, "psycopg2"))
    session = scoped_session(sessionmaker(engine))
    yield session
    session.remove()
    engine.dispose()


@contextmanager
def sqlalchemy_connection(url: str) -> Iterator[Any]:
    engine = sa.create_engine(driver_url(url, "psycopg"))
    with engine.connect() as connection:
        yield connection
    engine.dispose()


@contextmanager
def psycopg_connection(url: str) -> Iterator[Any]:
    with psycopg.connect(url, row_factory=dict_row, cursor_factory=psycopg.RawCursor) as connection:
        yield connection


@contextmanager
def psycopg2_connection(url: str) -> Iterator[Any]:
    from psycopg2.extras import RealDictCursor

    connection = psycopg2.connect(url, cursor_factory=RealDictCursor)
    yield connection
    connection.close()


@contextmanager
def django_connection(url: str) -> Iterator[Any]:
    from django.apps import apps
    from django.conf import settings
    from django.db.backends.postgresql.base import DatabaseWrapper
    from django.db.utils import load_backend
    from django.utils import translation

    if not settings.configured:
        settings.configure(USE_TZ=True, TIME_ZONE="UTC")
    # Django warns about queries until its apps are loaded. django.setup() would also reconfigure logging.
    apps.populate(settings.INSTALLED_APPS)
    # Django stays set up, and its language would become the locale of later tests' email.
    translation.deactivate_all()
    parts = psycopg.conninfo.conninfo_to_dict(url)
    backend = load_backend("django.db.backends.postgresql")
    assert backend.DatabaseWrapper is DatabaseWrapper
    connection = DatabaseWrapper(
        {
            "ENGINE": "django.db.backends.postgresql",
            "NAME": parts["dbname"],
            "USER": parts["user"],
            "PASSWORD": parts.get("password", ""),
            "HOST": parts["host"],
            "PORT": parts["port"],
            "OPTIONS": {},
            "TIME_ZONE": None,
            "CONN_MAX_AGE": 0,
            "CONN_HEALTH_CHECKS": False,
            "AUTOCOMMIT": False,
            "ATOMIC_REQUESTS": False,
        }
    )
    yield connection
    connection.close()


HANDLES: Final[list[Handle]] = [
    sqlalchemy_session,
    sqlalchemy_scoped_session,
    sqlalchemy_connection,
    psycopg_connection,
    psycopg2_connection,
    django_connection,
]


@asynccontextmanager
async def async_sqlalchemy_session(url: str) -> AsyncIterator[Any]:
    engine = create_async_engine(driver_url(url, "asyncpg"))
    async with AsyncSession(engine) as session:
        yield session
    await engine.dispose()


@asynccontextmanager
async def async_sqlalchemy_connection(url: str) -> AsyncIterator[Any]:
    engine = create_async_engine(driver_url(url, "psycopg"))
    async with engine.connect() as connection:
        yield connection
    await engine.dispose()


@asynccontextmanager
async def async_psycopg_connection(url: str) -> AsyncIterator[Any]:
    factories: dict[str, Any] = {"row_factory": dict_row, "cursor_factory": psycopg.AsyncRawCursor}
    async with await psycopg.AsyncConnection.connect(url, **factories) as connection:
        yield connection


class AsyncpgConnection(asyncpg.Connection):  # type: ignore[misc]
    """An asyncpg connection with the transaction methods that the shared tests call."""

    async def commit(self) -> None:
        await self.execute("COMMIT; BEGIN")

    async def rollback(self) -> None:
        await self.execute("ROLLBACK; BEGIN")


@asynccontextmanager
async def asyncpg_connection(url: str) -> AsyncIterator[Any]:
    connection = await asyncpg.connect(url, connection_class=AsyncpgConnection)
    try:
        await connection.execute("BEGIN")
        yield connection
    finally:
        await connection.close()


ASYNC_HANDLES: Final[list[Handle]] = [
    async_sqlalchemy_session,
    async_sqlalchemy_connection,
    async_psycopg_connection,
    asyncpg_connection,
]
