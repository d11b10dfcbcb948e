"""Least-privilege PostgreSQL logins for the service's components."""

from urllib.parse import urlsplit

import psycopg

from outbox_mail.operations.schema.grants import DATABASE_ROLES
from outbox_mail.operations.schema.role_script import build_roles_sql


def make_logins(database_url: str) -> None:
    """Grant the roles their privileges and create a login for each."""
    with psycopg.connect(database_url, autocommit=True) as owner:
        owner.execute(build_roles_sql().encode())
        # Hashing the password 4,096 times would be a large part of the cost of each connection.
        if owner.info.server_version >= 160000:
            owner.execute("SET scram_iterations = 1")
        for part in DATABASE_ROLES:
            owner.execute(f"CREATE ROLE test_{part} LOGIN PASSWORD 'x' IN ROLE outbox_{part}".encode())
        owner.execute("CREATE ROLE test_run LOGIN PASSWORD 'x' IN ROLE outbox_relay, outbox_worker, outbox_beat")


def build_role_url(part: str, database_url: str) -> str:
    """Return the database URL with a component's login."""
    url = urlsplit(database_url)
    return url._replace(netloc=f"test_{part}:x@{url.hostname}:{url.port}").geturl()
