"""Wrong passwords are counted by user and address, and forgotten after a minute."""

import time

import pytest

from outbox_mail.console.login_throttle import MAX_FAILURES, PERIOD_SECONDS, LoginThrottle


def test_failed_logins_block_only_that_client_for_a_minute(monkeypatch: pytest.MonkeyPatch) -> None:
    now = 1000.0
    monkeypatch.setattr(time, "monotonic", lambda: now)
    counted = LoginThrottle()
    for _ in range(MAX_FAILURES):
        assert not counted.is_address_blocked("192.0.2.1", "ayse")
        counted.record_attempt("192.0.2.1", "ayse")

    assert counted.is_address_blocked("192.0.2.1", "ayse")
    assert not counted.is_address_blocked("192.0.2.1", "ada")
    assert not counted.is_address_blocked("192.0.2.2", "ayse")

    now += PERIOD_SECONDS
    assert not counted.is_address_blocked("192.0.2.1", "ayse")


def test_changing_username_does_not_bypass_shared_password_throttle() -> None:
    counted = LoginThrottle(shared=True)
    for number in range(MAX_FAILURES):
        counted.record_attempt("192.0.2.1", f"name {number}")

    assert counted.is_address_blocked("192.0.2.1", "another")
