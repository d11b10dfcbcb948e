"""The benchmarks' servers tolerate the suspension of a contender."""

import psycopg

from benchmarks.infrastructure import start_testbed


def test_postgresql_waits_as_long_as_it_can_for_a_client_that_is_suspended_while_connecting() -> None:
    with start_testbed(migrated=False) as testbed, psycopg.connect(testbed.postgres.url) as connection:
        [(seconds, largest)] = connection.execute(
            "SELECT setting, max_val FROM pg_settings WHERE name = 'authentication_timeout'"
        ).fetchall()

    assert seconds == largest
