"""The rules for when an account may log in."""

import re
from dataclasses import replace

import pytest

from outbox_mail.outbox.policy import logins
from outbox_mail.outbox.policy.logins import LoginCredentials, LoginRecord
from outbox_mail.settings import Settings

PASSWORD = LoginCredentials("password", "no token")
CHANGED_PASSWORD = LoginCredentials("changed password", "no token")
FIRST_RETRY_SECONDS = Settings.model_fields["probe_first_seconds"].default
TIME = r"\d\d:\d\d:\d\d"


def with_token(token: str) -> LoginCredentials:
    return LoginCredentials("user", token)


def may_try(record: LoginRecord | None, credentials: LoginCredentials, now: float) -> bool:
    return logins.find_blocking_rejection(record, credentials, now) is None


def reject(record: LoginRecord | None, credentials: LoginCredentials, now: float) -> LoginRecord:
    return logins.record_rejection(
        record, credentials, now, code="smtp_535", text="wrong password", first_retry_seconds=FIRST_RETRY_SECONDS
    )


def fail_to_log_in(record: LoginRecord | None, credentials: LoginCredentials, now: float) -> LoginRecord:
    assert may_try(record, credentials, now)
    assert not logins.is_login_locked(record, credentials, now)
    return reject(logins.acquire_login_lock(record, credentials, now), credentials, now)


def reject_tokens(tokens: str) -> LoginRecord | None:
    record = None
    for token in tokens:
        record = fail_to_log_in(record, with_token(token), 0)
    return record


def assert_waits_until(record: LoginRecord | None, credentials: LoginCredentials, retry_at: float) -> None:
    assert not may_try(record, credentials, retry_at - 0.001)
    assert may_try(record, credentials, retry_at)


def parse_time(text: str) -> int:
    hours, minutes, seconds = map(int, text.split(":"))
    return 3600 * hours + 60 * minutes + seconds


def test_documented_password_example_is_true() -> None:
    rows = re.findall(rf"^ +({TIME}) +({TIME})$", logins.__doc__, re.MULTILINE)
    assert len(rows) == 3

    record = None
    for rejected_at, retry_at in rows:
        record = fail_to_log_in(record, PASSWORD, parse_time(rejected_at))
        assert_waits_until(record, PASSWORD, parse_time(retry_at))


def test_documented_token_example_is_true() -> None:
    rows = re.findall(rf"^ +({TIME}) +(\w) +({TIME}) +({TIME}|at once)$", logins.__doc__, re.MULTILINE)
    assert len(rows) == 4

    record = None
    for rejected_at, token, same_at, another_at in rows:
        record = fail_to_log_in(record, with_token(token), parse_time(rejected_at))
        assert_waits_until(record, with_token(token), parse_time(same_at))
        if another_at == "at once":
            assert may_try(record, with_token("another"), parse_time(rejected_at))
        else:
            assert_waits_until(record, with_token("another"), parse_time(another_at))


@pytest.mark.parametrize("credentials", [PASSWORD, with_token("A")])
def test_same_credentials_are_tried_at_most_three_times_in_ten_minutes(credentials: LoginCredentials) -> None:
    record, tries = None, []
    for now in range(1000):
        if may_try(record, credentials, now):
            record = fail_to_log_in(record, credentials, now)
            tries.append(now)

    assert tries == [0, 10, 311, 612, 913]


def test_blocking_rejection_has_the_reply_of_the_server() -> None:
    rejection = logins.find_blocking_rejection(reject(None, PASSWORD, 0), PASSWORD, 1)

    assert (rejection.code, rejection.text) == ("smtp_535", "wrong password")


def test_return_to_an_earlier_token_is_a_renewal() -> None:
    assert_waits_until(reject_tokens("ABA"), with_token("C"), 602)


def test_same_token_keeps_the_longest_wait_after_two_rejected_renewals() -> None:
    record = fail_to_log_in(reject_tokens("ABC"), with_token("C"), 602)

    assert_waits_until(record, with_token("C"), 1204)


def test_login_lock_expires_after_ten_seconds() -> None:
    record = logins.acquire_login_lock(None, PASSWORD, 100)

    assert logins.is_login_locked(record, PASSWORD, 109.999)
    assert not logins.is_login_locked(record, PASSWORD, 110)


def test_another_token_waits_for_the_login_lock() -> None:
    assert logins.is_login_locked(logins.acquire_login_lock(None, with_token("A"), 0), with_token("B"), 1)


def test_changed_password_never_waits_and_starts_a_new_record() -> None:
    record = replace(reject(None, PASSWORD, 0), locked_until=10)

    assert may_try(record, CHANGED_PASSWORD, 1)
    assert not logins.is_login_locked(record, CHANGED_PASSWORD, 1)
    assert logins.acquire_login_lock(record, CHANGED_PASSWORD, 1) == LoginRecord("changed password", locked_until=11)


def test_late_outcome_of_the_old_password_leaves_the_new_record_alone() -> None:
    record = logins.acquire_login_lock(None, CHANGED_PASSWORD, 0)

    assert logins.record_success(record, PASSWORD) == record
    assert logins.release_login_lock(record, PASSWORD) == record
    assert reject(record, PASSWORD, 1) == record


def test_success_forgets_the_rejections() -> None:
    record = logins.acquire_login_lock(reject_tokens("ABC"), with_token("D"), 602)

    assert logins.record_success(record, with_token("D")) is None


def test_other_failure_releases_the_login_lock_and_keeps_the_rejection() -> None:
    rejected = reject(None, PASSWORD, 0)

    assert logins.release_login_lock(logins.acquire_login_lock(rejected, PASSWORD, 10), PASSWORD) == rejected


def test_other_failure_creates_no_record() -> None:
    assert logins.release_login_lock(None, PASSWORD) is None


@pytest.mark.parametrize(("tokens", "next_wait_seconds"), [("A", 301), ("ABC", 602)])
def test_resuming_allows_one_login_and_keeps_the_count(tokens: str, next_wait_seconds: float) -> None:
    credentials = with_token(tokens[-1])

    record = fail_to_log_in(logins.end_wait(reject_tokens(tokens)), credentials, 1)

    assert_waits_until(record, credentials, 1 + next_wait_seconds)


def test_resuming_does_not_release_the_login_lock() -> None:
    record = logins.acquire_login_lock(None, PASSWORD, 0)

    assert logins.end_wait(record) == record
