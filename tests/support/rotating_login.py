"""A database login whose URL is kept in a file, as a secret manager keeps it."""

from pathlib import Path
from secrets import token_hex
from typing import Self
from urllib.parse import urlsplit

import psycopg


class RotatingLogin:
    """A login with the privileges of ``owner_url``, which exists within a ``with`` block."""

    def __init__(self, owner_url: str, path: Path) -> None:
        self.path = path
        self.name = f"rotating_{token_hex(4)}"
        self.password = ""
        self._owner_url = owner_url

    def __enter__(self) -> Self:
        self._execute(f"CREATE ROLE {self.name} LOGIN IN ROLE {urlsplit(self._owner_url).username}")
        self.rotate()
        return self

    def __exit__(self, *_: object) -> None:
        self._execute(f"DROP ROLE {self.name}")

    def rotate(self) -> None:
        """Change the password, rewrite the file and end the login's sessions."""
        self.password = token_hex(8)
        self._execute(f"ALTER ROLE {self.name} PASSWORD '{self.password}'")
        url = urlsplit(self._owner_url)
        netloc = f"{self.name}:{self.password}@{url.hostname}:{url.port}"
        # libpq does not accept this scheme, so the URL works only if it is normalized each time it is read.
        self.path.write_text(url._replace(scheme="postgresql+psycopg", netloc=netloc).geturl() + "\n")
        self._execute(f"SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity WHERE usename = '{self.name}'")

    def _execute(self, sql: str) -> None:
        with psycopg.connect(self._owner_url, autocommit=True) as owner:
            owner.execute(sql.encode())
