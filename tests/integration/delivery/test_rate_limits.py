"""Rate-limited messages wait without consuming attempts or delaying other messages."""

from __future__ import annotations

from dataclasses import replace
from typing import Any
from uuid import UUID

import pytest

from outbox_mail import Priority
from outbox_mail.errors import ErrorClass, ProviderError
from outbox_mail.mail.outbox import MAIL
from outbox_mail.mail.providers.base import RecipientOutcome, RecipientState, SendResult
from outbox_mail.mail.providers.memory import MemoryProvider
from outbox_mail.mail.routes import ProviderRoutes, parse_provider_routes
from outbox_mail.operations.holds import pause_resume
from outbox_mail.operations.holds.scope import HoldScope
from outbox_mail.outbox.deliver.rate_limit_store import LocalRateLimitStore
from outbox_mail.outbox.deliver.rate_limiter import RateLimiter
from outbox_mail.outbox.deliver.rate_limits import RateLimits, SendLimit
from tests.circuits import age_failures

DeliveryHarness = Any
RARELY = 0.001


def use_limits(harness: DeliveryHarness, limits: RateLimits, routes: ProviderRoutes | None = None) -> None:
    """Deliver under ``limits`` from now on."""
    limiter = RateLimiter(limits, LocalRateLimitStore())
    dispatch = replace(harness.delivery.dispatch, limiter=limiter)
    if routes is not None:
        providers = {name: MemoryProvider() for name in routes.providers}
        dispatch = replace(dispatch, providers=providers, routes=routes)
    harness.delivery = replace(harness.delivery, dispatch=dispatch)


def fetch_states(harness: DeliveryHarness, *ids: UUID) -> list[tuple[str, int, int]]:
    """Return each message's status, attempt count and claim count."""
    rows = [harness.fetch_row(id_) for id_ in ids]
    return [(row["status"], row["attempt_count"], row["claims"]) for row in rows]


def fetch_limit_holds(harness: DeliveryHarness, *ids: UUID) -> list[tuple[str, str, float]]:
    """Return the limit that holds each message, with its rate."""
    return [
        harness.connection.execute(
            """SELECT scope, value, round(rows_per_second::numeric, 4)::float8 FROM outbox_holds
                WHERE kind = 'pace' AND id = %s""",
            [harness.fetch_row(id_)["hold_id"]],
        ).fetchone()
        for id_ in ids
    ]


def test_emails_over_limit_wait_unclaimed(
    harness: DeliveryHarness,
) -> None:
    use_limits(harness, RateLimits(providers={"memory": SendLimit(RARELY)}))
    first, second, *others = [harness.enqueue() for _ in range(5)]

    harness.deliver(first, second, *others)

    assert fetch_states(harness, first, second) == [("SENT", 0, 1), ("PENDING", 0, 1)]
    assert fetch_states(harness, *others) == [("PENDING", 0, 0)] * 3
    assert fetch_limit_holds(harness, second, *others) == [("provider", "memory", RARELY)] * 4
    assert harness.fetch_row(second)["error_code"] == "limit_reached"
    assert harness.fetch_row(second)["published_at"] is None


def test_limit_does_not_affect_other_providers(harness: DeliveryHarness) -> None:
    rules = [{"tags": ["bulk"], "providers": ["slow"]}, {"recipient_domains": ["corp.example"], "providers": ["slow"]}]
    use_limits(
        harness, RateLimits(providers={"slow": SendLimit(RARELY)}), parse_provider_routes(rules, ("quick", "slow"))
    )
    went, met, alike, at_corp = (
        harness.enqueue(tags=["bulk"]),
        harness.enqueue(tags=["bulk"]),
        harness.enqueue(tags=["bulk", "other"], to="Ali <ali@example.com>"),
        harness.enqueue(to="Can <can@corp.example>"),
    )
    free = [harness.enqueue(tags=["other"]), harness.enqueue()]

    harness.deliver(went, met, free[0], alike, at_corp, free[1])

    assert fetch_states(harness, went, met, alike, at_corp) == [
        ("SENT", 0, 1),
        ("PENDING", 0, 1),
        *[("PENDING", 0, 0)] * 2,
    ]
    assert fetch_states(harness, *free) == [("SENT", 0, 1)] * 2
    assert [harness.fetch_row(id_)["provider"] for id_ in free] == ["quick", "quick"]


def test_domain_limit_affects_only_its_domain(harness: DeliveryHarness) -> None:
    use_limits(harness, RateLimits(domains={"gmail.com": SendLimit(RARELY)}))
    to_gmail = [harness.enqueue(to=to) for to in ("a@gmail.com", "b@gmail.com", ["c@example.com", "D <d@Gmail.com>"])]
    other = harness.enqueue()

    harness.deliver(*to_gmail, other)

    assert fetch_states(harness, *to_gmail, other) == [
        ("SENT", 0, 1),
        ("PENDING", 0, 1),
        ("PENDING", 0, 0),
        ("SENT", 0, 1),
    ]
    assert fetch_limit_holds(harness, *to_gmail[1:]) == [("recipient_domain", "gmail.com", RARELY)] * 2


def test_limited_provider_overflows_to_fallback(harness: DeliveryHarness) -> None:
    use_limits(harness, RateLimits(providers={"first": SendLimit(RARELY)}), ProviderRoutes(("first", "second")))
    ids = [harness.enqueue() for _ in range(3)]

    harness.deliver(*ids)

    assert [harness.fetch_row(id_)["provider"] for id_ in ids] == ["first", "second", "second"]


def test_throttling_response_pauses_provider_without_using_attempts(
    harness: DeliveryHarness,
) -> None:
    use_limits(harness, RateLimits())
    harness.provider.fail_next(
        ProviderError("resend_429", "slow down", error_class=ErrorClass.TRANSIENT, pause_seconds=20)
    )
    told, other = harness.enqueue(), harness.enqueue(priority=Priority.HIGH)

    harness.deliver(told, other)

    assert fetch_states(harness, told, other) == [("PENDING", 0, 1), ("PENDING", 0, 0)]
    assert harness.run_relay_round() == 0
    assert 10 < harness.advance_time() <= 20
    for _ in range(2):
        harness.run_relay_round()
        harness.deliver(other)
    assert fetch_states(harness, told, other) == [("SENT", 0, 2), ("SENT", 0, 1)]


@pytest.mark.parametrize("settled", [{}, {"b@example.com": RecipientOutcome(RecipientState.REFUSED, "550", "unknown")}])
def test_operator_can_lift_quota_hold(harness: DeliveryHarness, settled: dict[str, RecipientOutcome]) -> None:
    use_limits(harness, RateLimits())
    spent = ProviderError("smtp_550", "quota", error_class=ErrorClass.UNAVAILABLE, pause_seconds=20 * 3600)
    if settled:
        send = harness.provider.send
        results = iter([SendResult(settled, pause_seconds=20 * 3600, cut_short=spent)])
        harness.provider.send = lambda mail, deadline: next(results, None) or send(mail, deadline)
    else:
        harness.provider.fail_next(spent)
    told, other = harness.enqueue(to=["a@example.com", "b@example.com"]), harness.enqueue()
    harness.deliver(told, other)
    assert fetch_states(harness, told, other) == [("PENDING", 0, 1), ("PENDING", 0, 0)]
    [[told_seconds]] = harness.connection.execute(
        "SELECT extract(epoch FROM due_at - now()) FROM email_messages WHERE id = %s", [told]
    ).fetchall()
    assert told_seconds <= 60

    pause_resume.resume(harness.connection, HoldScope.PROVIDER, "memory")
    harness.make_all_due()
    harness.deliver(other, told)

    assert {status for status, *_ in fetch_states(harness, told, other)} == {"SENT"}


@pytest.mark.parametrize("priority", [Priority.NORMAL, Priority.HIGH])
def test_message_is_sent_after_waiting_for_limit(harness: DeliveryHarness, priority: Priority) -> None:
    use_limits(harness, RateLimits(providers={"memory": SendLimit(RARELY)}))
    first, second = harness.enqueue(priority=priority), harness.enqueue(priority=priority)
    harness.deliver(first, second)
    harness.connection.execute("UPDATE email_messages SET hold_id = NULL")
    use_limits(harness, RateLimits())

    harness.deliver(second)

    row = harness.fetch_row(second)
    assert (row["status"], row["attempt_count"], row["error_code"], row["claims"]) == ("SENT", 0, None, 2)


def test_repeated_short_throttling_costs_no_attempt(harness: DeliveryHarness) -> None:
    """Third-party providers may report throttling with an error class that normally consumes an attempt."""
    for began_seconds_ago in (0, 3600):
        id_ = harness.enqueue()
        slow = ProviderError("pigeon_429", "slow down", error_class=ErrorClass.TRANSIENT, pause_seconds=5)
        harness.provider.fail_next(slow)
        age_failures(harness.connection, MAIL, began_seconds_ago)
        harness.deliver(id_)

        assert (harness.fetch_row(id_)["status"], harness.fetch_row(id_)["attempt_count"]) == ("PENDING", 0)
