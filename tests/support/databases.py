"""Gives each test an empty, migrated database. Emptying the previous test's database is faster than making one."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from uuid import uuid4

import psycopg

from outbox_mail.constants import VERSION_TABLE
from outbox_mail.embedded import PostgresServer
from tests.support.polling import PersistentConnection

# A backend outlives its closed connection by a moment.
_BACKEND_EXIT_SECONDS = 0.05
# PostgreSQL numbers its built-in objects below this.
_FIRST_USER_OID = 16384
# Each catalog, with the column that identifies its objects. Statistics count too, because they change query plans.
_CATALOGS = {
    "pg_attrdef": "oid",
    "pg_attribute": "attrelid",
    "pg_constraint": "oid",
    "pg_default_acl": "oid",
    "pg_description": "objoid",
    "pg_event_trigger": "oid",
    "pg_extension": "oid",
    "pg_index": "indexrelid",
    "pg_policy": "oid",
    "pg_proc": "oid",
    "pg_publication": "oid",
    "pg_rewrite": "oid",
    "pg_sequence": "seqrelid",
    "pg_statistic": "starelid",
    "pg_trigger": "oid",
    "pg_type": "oid",
}
# Any change to a row changes its xmin. TRUNCATE rewrites rows of pg_class, so that catalog is compared by value.
_SCHEMA_PARTS = [
    *(f"SELECT xmin::text FROM {catalog} WHERE {key} >= {_FIRST_USER_OID}" for catalog, key in _CATALOGS.items()),
    "SELECT xmin::text FROM pg_namespace",
    f"""SELECT (relname, relnamespace, relowner, relacl, reloptions, relrowsecurity, relforcerowsecurity)::text
        FROM pg_class WHERE oid >= {_FIRST_USER_OID}""",
    """SELECT (datdba, datacl, datconnlimit, setconfig)::text
        FROM pg_database LEFT JOIN pg_db_role_setting ON setdatabase = oid WHERE datname = current_database()""",
    f"SELECT version_num FROM {VERSION_TABLE}",
]
_READ_SCHEMA = f"SELECT md5(string_agg(part, ',' ORDER BY part)) FROM ({' UNION ALL '.join(_SCHEMA_PARTS)}) parts(part)"
_COUNT_OTHER_CONNECTIONS = """
    SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()"""
_LIST_USED_TABLES = f"""
    SELECT string_agg(oid::regclass::text, ', ') FROM pg_class
    WHERE oid >= {_FIRST_USER_OID} AND relkind = 'r' AND relname <> '{VERSION_TABLE}'
        AND (pg_relation_size(oid) > 0 OR reltuples >= 0)"""


class ReusableDatabase:
    """A copy of a template database, which is replaced if a test changes its schema or leaves a connection open."""

    def __init__(self, server: PostgresServer, template: str) -> None:
        self._server = server
        self._template = template
        self._name: str | None = None
        self._schema: str | None = None
        # This stays open during the tests, because a new backend is slow until it has cached the catalogs.
        self._connection: psycopg.Connection | None = None

    @contextmanager
    def use(self, owner: PersistentConnection) -> Iterator[str]:
        """Yield the URL of an empty database."""
        if self._name is None:
            self._create(owner)
        try:
            yield self._server.get_database_url(self._name)
        finally:
            if self._is_reusable():
                self._empty()
            else:
                name = self._name
                self.close()
                owner.connected().execute(f"DROP DATABASE {name} WITH (FORCE)")

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()
        self._name = self._connection = None

    def _create(self, owner: PersistentConnection) -> None:
        self._name = copy_database(owner, self._template)
        url = self._server.get_database_url(self._name)
        self._connection = psycopg.connect(url, autocommit=True, application_name="test cleanup")
        self._schema = self._schema or self._read_value(_READ_SCHEMA)

    def _is_reusable(self) -> bool:
        try:
            return self._wait_until_unused() and self._read_value(_READ_SCHEMA) == self._schema
        except psycopg.Error:
            # The test ended every connection, or dropped the version table.
            return False

    def _wait_until_unused(self) -> bool:
        deadline = time.monotonic() + _BACKEND_EXIT_SECONDS
        while self._read_value(_COUNT_OTHER_CONNECTIONS):
            if time.monotonic() > deadline:
                return False
            time.sleep(0.002)
        return True

    def _empty(self) -> None:
        if tables := self._read_value(_LIST_USED_TABLES):
            # DELETE would leave dead rows, which change the next test's query plans and row order.
            self._connection.execute(f"TRUNCATE {tables} CASCADE")
        self._connection.execute("SELECT setval(seqrelid, seqstart, false) FROM pg_sequence; SELECT pg_stat_reset()")

    def _read_value(self, query: str):
        return self._connection.execute(query, prepare=True).fetchone()[0]


def copy_database(owner: PersistentConnection, template: str) -> str:
    """Create a database from a template, and return its name."""
    name = f"test_{uuid4().hex[:8]}"
    connection = owner.connected()
    # file_copy takes half the work of the default wal_log strategy.
    strategy = "STRATEGY file_copy" if connection.info.server_version >= 150000 else ""
    connection.execute(f"CREATE DATABASE {name} TEMPLATE {template} {strategy}")
    return name
