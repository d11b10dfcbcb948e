"""The unsubscribe page as an ASGI application, for FastAPI, Starlette or any other framework that can mount one."""

import asyncio
import sys
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from functools import partial
from os import PathLike
from pathlib import Path
from typing import TYPE_CHECKING, Final

from sqlalchemy import Engine

from outbox_mail.operations.unsubscribe.asgi_endpoint import Transaction, UnsubscribeEndpoint
from outbox_mail.operations.unsubscribe.pages import load_template
from outbox_mail.operations.unsubscribe.subscription import Subscription, SubscriptionStatements
from outbox_mail.outbox.write.statements import run_statements, run_statements_async

if TYPE_CHECKING:
    # It requires greenlet, which an application with a synchronous engine may lack.
    from sqlalchemy.ext.asyncio import AsyncEngine

__all__ = ["UnsubscribeApp"]

_THREADS: Final = 4
# With autocommit, a choice could be stored without its event. At a stricter level, a double click would fail.
_ISOLATION_LEVEL: Final = "READ COMMITTED"


class UnsubscribeApp(UnsubscribeEndpoint):
    """An ASGI application that serves the unsubscribe page. Mount it at the path of ``OUTBOX_MAIL_UNSUBSCRIBE_URL``.

    Args:
        engine: A SQLAlchemy ``Engine`` or ``AsyncEngine`` for the outbox's database. Each request commits its own
            transaction.
        template_path: A Jinja file that replaces the page. It gets ``category``, ``account`` and ``is_unsubscribed``.

    Raises:
        TypeError: ``engine`` is not an engine.
        ConfigurationError: The template cannot be loaded.
    """

    def __init__(self, engine: Engine | AsyncEngine, template_path: str | PathLike[str] | None = None) -> None:
        run: Transaction
        if isinstance(engine, Engine):
            # During an outage, requests would otherwise fill the event loop's default executor, which the host needs.
            threads = ThreadPoolExecutor(_THREADS, thread_name_prefix="unsubscribe")
            run = partial(_commit_in_thread, threads, engine.execution_options(isolation_level=_ISOLATION_LEVEL))
        elif isinstance(engine, getattr(sys.modules.get("sqlalchemy.ext.asyncio"), "AsyncEngine", ())):
            run = partial(_commit_async, engine.execution_options(isolation_level=_ISOLATION_LEVEL))
        else:
            raise TypeError(f"engine: got {type(engine).__name__}. Pass a SQLAlchemy Engine or AsyncEngine")
        super().__init__(run, None if template_path is None else load_template("template_path", Path(template_path)))


async def _commit_in_thread(
    threads: ThreadPoolExecutor, engine: Engine, statements: SubscriptionStatements
) -> Subscription | None:
    def commit() -> Subscription | None:
        with engine.begin() as connection:
            return run_statements(connection, statements)

    return await asyncio.get_running_loop().run_in_executor(threads, copy_context().run, commit)


async def _commit_async(engine: AsyncEngine, statements: SubscriptionStatements) -> Subscription | None:
    async with engine.begin() as connection:
        return await run_statements_async(connection, statements)
