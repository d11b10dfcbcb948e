"""A login of PostgreSQL for each part, which may do its own work alone."""

from __future__ import annotations

from urllib.parse import urlsplit

import psycopg

from outbox_mail.operations.schema.grants import DATABASE_ROLES, roles_sql


def make_logins(database_url: str) -> None:
    """Give the roles their rights in a migrated database, and each a login of the server that is a member."""
    with psycopg.connect(database_url, autocommit=True) as owner:
        owner.execute(roles_sql().encode())
        for part in DATABASE_ROLES:
            owner.execute(f"CREATE ROLE test_{part} LOGIN PASSWORD 'x' IN ROLE outbox_{part}".encode())
        owner.execute("CREATE ROLE test_run LOGIN PASSWORD 'x' IN ROLE outbox_relay, outbox_worker, outbox_beat")


def url_of(part: str, database_url: str) -> str:
    """By which a part connects, and not the owner of the tables."""
    url = urlsplit(database_url)
    return url._replace(netloc=f"test_{part}:x@{url.hostname}:{url.port}").geturl()
