"""Lets the tests' own SQL omit the outbox's schema, while the product runs without it on its search path."""

import os
from collections.abc import Mapping
from urllib.parse import urlsplit

import psycopg

DEFAULT_PATH = '"$user",public'
TEST_SEARCH_PATH = {"search_path": f"{DEFAULT_PATH},outbox_mail"}
"""The server setting for a test whose SQL omits the schema."""

_addresses: set[str] = set()


def register_server(url: str) -> None:
    """Note that the server has ``TEST_SEARCH_PATH``."""
    _addresses.add(urlsplit(url).netloc.rpartition("@")[2])


def hide_schema_from_process(environ: Mapping[str, str], url: str | None = None) -> dict[str, str]:
    """Return the environment of a process that gets PostgreSQL's default search path on a registered server."""
    url = url or environ.get("OUTBOX_MAIL_DATABASE_URL", "")
    # A pooler would reject the option.
    if any(f"@{address}/" in url for address in _addresses) and "PGOPTIONS" not in os.environ:
        return {"PGOPTIONS": f"-csearch_path={DEFAULT_PATH}", **environ}
    return dict(environ)


def set_default_search_path(url: str) -> None:
    """Give new connections to this database PostgreSQL's default search path."""
    with psycopg.connect(url, autocommit=True) as connection:
        connection.execute(f"ALTER DATABASE {connection.info.dbname} SET search_path = {DEFAULT_PATH}")
