"""Asking a database until something has come about costs fifty times less on a connection that is kept."""

from __future__ import annotations

import subprocess
from contextlib import suppress
from functools import cached_property
from typing import Any

import psycopg

from outbox_mail.testing.deployment import Deployment
from tests.logins import url_of


class Asking:
    """Asks on one connection in autocommit, which is made anew whenever it was lost."""

    def __init__(self, url: str) -> None:
        self._url = url
        self._kept: psycopg.Connection[Any] | None = None

    def __call__(self, sql: str, parameters: Any = None) -> list[tuple[Any, ...]]:
        return self.connected().execute(sql.encode(), parameters).fetchall()

    def close(self) -> None:
        if self._kept is not None:
            self._kept.close()
            self._kept = None

    def connected(self) -> psycopg.Connection[Any]:
        """The connection that is kept, or a new one."""
        if self._kept is not None:
            with suppress(psycopg.OperationalError):
                self._kept.execute("")
                return self._kept
            self.close()
        self._kept = psycopg.connect(self._url, autocommit=True, connect_timeout=5)
        return self._kept


class AskedOften(Deployment):
    """A deployment whose table is asked so, and whose processes may do no more there than their work."""

    def start(self, *arguments: str, **environment: str) -> subprocess.Popen[bytes]:
        login = self._login("run") if arguments[0] == "relay.standalone" else {}
        return super().start(*arguments, **login | environment)

    def relay(self, **environment: str) -> subprocess.Popen[bytes]:
        return super().relay(**self._login("relay") | environment)

    def worker(self, *arguments: str, **environment: str) -> subprocess.Popen[bytes]:
        return super().worker(*arguments, **self._login("worker") | environment)

    def beat(self, **environment: str) -> subprocess.Popen[bytes]:
        return super().beat(**self._login("beat") | environment)

    def _login(self, part: str) -> dict[str, str]:
        """Unless the test has them take another way to the database."""
        variable = "OUTBOX_MAIL_DATABASE_URL"
        direct = self.environment[variable] == self.database_url
        return {variable: url_of(part, self.database_url)} if direct else {}

    @cached_property
    def _ask(self) -> Asking:
        return Asking(self.database_url)

    def query(self, sql: str, parameters: Any = None) -> list[tuple[Any, ...]]:
        return self._ask(sql, parameters)

    def end(self) -> None:
        super().end()
        self._ask.close()
