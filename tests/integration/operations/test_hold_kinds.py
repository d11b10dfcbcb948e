"""Python and SQL agree on which holds are maintenance."""

import pytest

from outbox_mail.operations.doctor.finding import Severity
from outbox_mail.operations.doctor.providers import check_holds
from outbox_mail.outbox.holds.kinds import HoldKind, build_is_maintenance_sql, is_maintenance
from outbox_mail.settings import load_settings


@pytest.mark.parametrize(
    ("reason", "expected"),
    [
        ("Maintenance of the server", {HoldKind.PAUSE, HoldKind.MAINTENANCE}),
        ("no maintenance", {HoldKind.MAINTENANCE}),
    ],
)
def test_maintenance_is_a_window_or_a_pause_that_says_so(connection, reason, expected):
    query = f"SELECT FROM (SELECT %s::text AS kind, %s::text AS reason) h WHERE {build_is_maintenance_sql('h')}"

    assert {kind for kind in HoldKind if is_maintenance(kind, reason)} == expected
    assert {kind for kind in HoldKind if connection.execute(query, [kind.value, reason]).rowcount} == expected


def test_doctor_reports_a_failing_provider_whose_error_mentions_maintenance(connection, database_url):
    connection.execute(
        """INSERT INTO outbox_holds (scope, value, kind, reason, held_by, error_class, error_code)
            VALUES ('provider', 'smtp', 'breaker', 'Maintenance', 'outbox-mail', 'unavailable', 'http_503')"""
    )

    results = check_holds(connection, load_settings(database_url=database_url))

    assert [result.level for result in results] == [Severity.PROBLEM]
