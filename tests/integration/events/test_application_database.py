"""Classification of the errors that a function gets from the application's database."""

import pytest
from psycopg import errors

from outbox_mail.events.destinations.api.errors import classify_exception


@pytest.mark.parametrize(
    ("error", "code"),
    [(errors.TooManyConnections, "database_unavailable"), (errors.ConfigurationLimitExceeded, "function_error")],
)
def test_only_an_error_of_the_whole_server_is_an_outage(error, code) -> None:
    assert classify_exception("erp", error(), str).code == code
