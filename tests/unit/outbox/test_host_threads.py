"""The accounts on one host share half of the threads, and no account can take all of that half."""

import pytest

from outbox_mail.errors import BusyError
from outbox_mail.outbox.limits.rate_limit_store import LocalRateLimitStore
from outbox_mail.outbox.limits.rate_limiter import LimitGroup, RateLimiter
from outbox_mail.outbox.limits.rate_limits import RateLimits


@pytest.fixture
def limiter():
    return RateLimiter(RateLimits(), LocalRateLimitStore(), {"account": 8}, lambda _: None)


def take_thread(limiter, account, host="mail.example", received_at=0):
    slot = limiter.reserve_slot(LimitGroup((f"account/{account}",)), received_at=received_at)
    try:
        limiter.assign_host(slot, host, received_at)
    except BusyError:
        limiter.release_slot(slot)
        raise
    return slot


def test_last_thread_of_a_host_goes_to_an_account_without_one(limiter):
    for _ in range(3):
        take_thread(limiter, "acme")
    with pytest.raises(BusyError) as own_limit:
        take_thread(limiter, "acme")
    last = take_thread(limiter, "bolt")
    with pytest.raises(BusyError) as full_host:
        take_thread(limiter, "cask")

    assert (own_limit.value.host, full_host.value.host) == (None, "mail.example")
    assert take_thread(limiter, "dune", "other.example").host == "other.example"
    assert full_host.value.is_host_stalled
    limiter.release_slot(last)
    assert take_thread(limiter, "cask").host == "mail.example"


def test_later_message_of_an_account_that_has_moved_does_not_wait_for_the_old_host(limiter):
    for number in range(4):
        take_thread(limiter, f"shop{number}")
    with pytest.raises(BusyError):
        take_thread(limiter, "acme", received_at=1)

    assert take_thread(limiter, "acme", "other.example", received_at=2).host == "other.example"
