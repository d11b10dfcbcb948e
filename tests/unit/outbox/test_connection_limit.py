"""A refused connection limits a provider's threads, and the limit then rises."""

import math

import pytest

from outbox_mail.constants import Priority
from outbox_mail.outbox.limits.connection_limit import ConnectionLimit


@pytest.mark.parametrize(
    ("connections", "seconds", "bulk", "high"),
    [
        (3, 0.1, 2, 3),
        (3, 2, 3, 3),
        (3, 5.1, 4, 3),
        (3, 5.5, 4, 4),
        (3, 8.5, 11, 11),
        (3, 60, math.inf, math.inf),
        (1, 0.1, 0, 1),
        (1, 2, 1, 1),
        (0, 0.05, 0, 0),
        (0, 0.15, 0, 1),
        (0, 0.6, 1, 1),
    ],
)
def test_limit_yields_a_connection_and_then_grows(connections, seconds, bulk, high):
    limit = ConnectionLimit().add_refusal(connections, now=0)

    assert limit.get_thread_limit(Priority.BULK, seconds) == bulk
    assert limit.get_thread_limit(Priority.HIGH, seconds) == high


def test_lowest_count_of_simultaneous_refusals_applies():
    limit = ConnectionLimit().add_refusal(3, now=0).add_refusal(40, now=0.1)

    assert limit.connections == 3
    assert limit.add_refusal(8, now=8).connections == 8


def test_only_continuous_exclusion_is_an_outage():
    limit = ConnectionLimit()
    for now in range(16):
        limit = limit.add_refusal(0, now)
        assert not limit.is_outage

    limit = limit.add_refusal(0, now=16)

    assert limit.is_outage
    assert limit.get_thread_limit(Priority.BULK, now=16) == math.inf
    assert not limit.add_refusal(0, now=600).is_outage
    assert not limit.add_refusal(2, now=20).is_outage


def test_urgent_messages_soon_try_more_connections_after_the_only_one_was_refused():
    limit = ConnectionLimit().add_refusal(0, now=0)

    assert limit.get_thread_limit(Priority.HIGH, now=2) == math.inf
    assert limit.get_thread_limit(Priority.BULK, now=2) == 1
