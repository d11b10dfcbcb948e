"""Status lines and error messages say only what is known."""

from datetime import UTC, datetime, timedelta

import pytest

from outbox_mail.config.connection_urls import normalize_broker_url, normalize_database_url
from outbox_mail.mail.outbox import MAIL
from outbox_mail.operations.doctor.providers import check_latency
from outbox_mail.outbox.holds.parking import get_or_create_throttle
from outbox_mail.settings import load_settings
from tests.support.commands import InProcessRunner
from tests.support.emails import Connection, insert_emails


def test_sudden_slowdown_is_not_hidden_in_the_average(connection: Connection, database_url: str) -> None:
    connection.execute(
        """INSERT INTO outbox_minutes VALUES
            (now() - interval '5 min', 'mail', 'smtp', 100, 0, 0, 0, 0),
            (now(), 'mail', 'smtp', 20, 0, 0, 0, 240)"""
    )

    [finding] = check_latency(connection, load_settings(database_url=database_url))

    assert "averaged 2.0 s per email over 15 min (12.0 s most recently)" in str(finding)


def test_backlog_of_a_slow_provider_is_not_blamed_on_a_limit(connection: Connection, database_url: str) -> None:
    throttle = get_or_create_throttle(connection, MAIL, "smtp")
    insert_emails(connection, 3, hold_id=throttle, due_at=timedelta(hours=-1))

    shown = InProcessRunner(OUTBOX_MAIL_DATABASE_URL=database_url)("status").out

    assert "3 waiting for capacity" in shown
    assert "rate-limited" not in shown


def test_queued_email_does_not_imply_a_broker(connection: Connection, database_url: str) -> None:
    insert_emails(connection, 3, published_at=timedelta(0))

    shown = InProcessRunner(OUTBOX_MAIL_DATABASE_URL=database_url)("status").out

    assert "3 queued for a worker" in shown


@pytest.mark.parametrize(("seconds", "expected"), [(-4, "next probe is due"), (3600, "next probe 2")])
def test_next_probe_is_never_in_the_past(
    connection: Connection, database_url: str, seconds: int, expected: str
) -> None:
    connection.execute(
        """INSERT INTO outbox_holds
            (scope, value, kind, reason, held_by, error_class, error_code, probe_seconds, probe_at)
            VALUES ('provider', 'smtp', 'breaker', 'down', 'outbox-mail', 'transient', 'timeout', 5, %s)""",
        [datetime.now(UTC) + timedelta(seconds=seconds)],
    )

    assert expected in InProcessRunner(OUTBOX_MAIL_DATABASE_URL=database_url)("status").out


@pytest.mark.parametrize("password", ["p@127.0.0.1:1/w#rd", "p@127.0.0.1:1/wyrd"])
def test_unencoded_database_password_is_named_as_the_cause(password: str) -> None:
    result = InProcessRunner(OUTBOX_MAIL_DATABASE_URL=f"postgresql://app:{password}@localhost:5432/shop")("list")

    assert result.code == 2
    assert "password percent-encoded" in result.err
    assert "127.0.0.1" not in result.err
    assert password[-4:] not in result.err


@pytest.mark.parametrize("password", ["p@ss/w#rd", "p@ss#word", "p@ss?word", "12/34"])
def test_unencoded_password_is_rejected_before_connecting(password: str) -> None:
    with pytest.raises(ValueError, match="password percent-encoded"):
        normalize_database_url(f"postgresql://app:{password}@localhost/shop")
    with pytest.raises(ValueError, match="password percent-encoded"):
        normalize_broker_url(f"redis://:{password}@localhost/0")


@pytest.mark.parametrize("location", ["app:secret@localhost/shop@eu", "localhost:5432/shop?user=app@eu"])
def test_at_sign_outside_the_password_is_accepted(location: str) -> None:
    assert normalize_database_url(f"postgresql://{location}") == f"postgresql://{location}"
