"""The simulation's database: repeatable, and able to become read-only for the workers."""

import random
from contextlib import contextmanager
from types import SimpleNamespace

import psycopg

from outbox_mail.outbox.db.pool import Database


def remove_database_randomness(connection):
    """Make ids repeatable, and keep autovacuum from changing the query plans, and so the order of rows."""
    connection.execute(
        """CREATE UNLOGGED SEQUENCE simulation.ids;
            CREATE FUNCTION simulation.gen_random_uuid() RETURNS uuid LANGUAGE sql
                AS $$SELECT lpad(to_hex(nextval('simulation.ids')), 32, '0')::uuid$$"""
    )
    for (table,) in connection.execute("SELECT tablename FROM pg_tables WHERE schemaname = 'outbox_mail'").fetchall():
        connection.execute(f"ALTER TABLE {table} SET (autovacuum_enabled = false)")


class ReadOnlyPeriods:
    """Makes PostgreSQL refuse the writes of workers during a scenario's "read-only" interruptions."""

    def __init__(self, scenario, clock):
        self._periods = [each for each in scenario.interruptions if each.action == "read-only"]
        self._clock = clock

    @property
    def is_active(self):
        return self.writable_at > self._clock.now

    @property
    def writable_at(self):
        """The time from which writes succeed."""
        now = self._clock.now
        return max([now, *(each.at + each.seconds for each in self._periods if each.at <= now)])

    def install(self, patch, databases):
        borrow = Database.shared_connection

        @contextmanager
        def borrow_read_only(database):
            with borrow(database) as connection:
                connection.execute("SET default_transaction_read_only = on")
                try:
                    yield connection
                except psycopg.errors.ReadOnlySqlTransaction as error:
                    # The pool treats both errors as an outage, but would reconnect after this one, which is slow.
                    raise psycopg.OperationalError(str(error)) from error
                finally:
                    connection.execute("RESET default_transaction_read_only")

        def borrow_connection(database):
            return borrow_read_only(database) if self.is_active else borrow(database)

        patch.setattr(Database, "shared_connection", borrow_connection)
        patch.setattr("outbox_mail.outbox.db.pool.random", random.Random(0))
        for database in databases:
            # A worker waits for this event between its tries.
            patch.setattr(database, "_stopping", SimpleNamespace(wait=self._clock.sleep))
