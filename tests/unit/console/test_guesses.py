"""Wrong passwords are counted by user and address, and forgotten after a minute."""

from __future__ import annotations

import time

import pytest

from outbox_mail.console.login_throttle import MAX_FAILURES, PERIOD_SECONDS, LoginThrottle


def test_who_guesses_waits_for_the_next_minute_and_others_do_not(monkeypatch: pytest.MonkeyPatch) -> None:
    now = 1000.0
    monkeypatch.setattr(time, "monotonic", lambda: now)
    counted = LoginThrottle()
    for _ in range(MAX_FAILURES):
        assert not counted.is_address_blocked("192.0.2.1", "ayse")
        counted.add("192.0.2.1", "ayse")

    assert counted.is_address_blocked("192.0.2.1", "ayse")
    assert not counted.is_address_blocked("192.0.2.1", "ada")
    assert not counted.is_address_blocked("192.0.2.2", "ayse")

    now += PERIOD_SECONDS
    assert not counted.is_address_blocked("192.0.2.1", "ayse")


def test_where_any_name_will_do_another_name_is_no_new_chance() -> None:
    counted = LoginThrottle(shared=True)
    for number in range(MAX_FAILURES):
        counted.add("192.0.2.1", f"name {number}")

    assert counted.is_address_blocked("192.0.2.1", "another")
