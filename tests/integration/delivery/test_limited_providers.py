"""A message that a limit has no place for waits without an attempt, and takes its like out of the others' way."""

from __future__ import annotations

from dataclasses import replace
from typing import Any
from uuid import UUID

import pytest

from outbox_mail import Priority
from outbox_mail.errors import ErrorClass, ProviderError
from outbox_mail.mail.outbox import MAIL
from outbox_mail.mail.providers.base import RecipientOutcome, SendResult, State
from outbox_mail.mail.providers.memory import MemoryProvider
from outbox_mail.mail.routes import Routes, routes_from_toml
from outbox_mail.operations.holds import pause_resume
from outbox_mail.operations.holds.scope import Scope
from outbox_mail.outbox.deliver.rate_limit_store import LocalRateLimitStore
from outbox_mail.outbox.deliver.rate_limiter import RateLimiter
from outbox_mail.outbox.deliver.rate_limits import Limit, RateLimits
from tests.circuits import age_failures

Office = Any
RARELY = 0.001


def limit(office: Office, limits: RateLimits, routes: Routes | None = None) -> None:
    """Deliver under ``limits`` from now on."""
    limiter = RateLimiter(limits, LocalRateLimitStore())
    dispatch = replace(office.delivery.dispatch, limiter=limiter)
    if routes is not None:
        providers = {name: MemoryProvider() for name in routes.providers}
        dispatch = replace(dispatch, providers=providers, routes=routes)
    office.delivery = replace(office.delivery, dispatch=dispatch)


def standing(office: Office, *ids: UUID) -> list[tuple[str, int, int]]:
    """Status, attempts and claims."""
    rows = [office.row(id_) for id_ in ids]
    return [(row["status"], row["attempt_count"], row["claims"]) for row in rows]


def waiting_for(office: Office, *ids: UUID) -> list[tuple[str, str, float]]:
    """The limit that each waits for, and its pace."""
    return [
        office.connection.execute(
            """SELECT scope, value, round(rows_per_second::numeric, 4)::float8 FROM outbox_holds
                WHERE kind = 'pace' AND id = %s""",
            [office.row(id_)["hold_id"]],
        ).fetchone()
        for id_ in ids
    ]


def test_beyond_its_limit_a_providers_mail_waits_and_the_rest_of_the_task_is_not_even_claimed(office: Office) -> None:
    limit(office, RateLimits(providers={"memory": Limit(RARELY)}))
    first, second, *others = [office.enqueue() for _ in range(5)]

    office.deliver(first, second, *others)

    assert standing(office, first, second) == [("SENT", 0, 1), ("PENDING", 0, 1)]
    assert standing(office, *others) == [("PENDING", 0, 0)] * 3
    assert waiting_for(office, second, *others) == [("provider", "memory", RARELY)] * 4
    assert office.row(second)["error_code"] == "limit_reached"
    assert office.row(second)["published_at"] is None


def test_mail_that_goes_by_others_is_not_kept(office: Office) -> None:
    rules = [{"tags": ["bulk"], "providers": ["slow"]}, {"recipient_domains": ["corp.example"], "providers": ["slow"]}]
    limit(office, RateLimits(providers={"slow": Limit(RARELY)}), routes_from_toml(rules, ("quick", "slow")))
    went, met, alike, at_corp = (
        office.enqueue(tags=["bulk"]),
        office.enqueue(tags=["bulk"]),
        office.enqueue(tags=["bulk", "other"], to="Ali <ali@example.com>"),
        office.enqueue(to="Can <can@corp.example>"),
    )
    free = [office.enqueue(tags=["other"]), office.enqueue()]

    office.deliver(went, met, free[0], alike, at_corp, free[1])

    assert standing(office, went, met, alike, at_corp) == [("SENT", 0, 1), ("PENDING", 0, 1), *[("PENDING", 0, 0)] * 2]
    assert standing(office, *free) == [("SENT", 0, 1)] * 2
    assert [office.row(id_)["provider"] for id_ in free] == ["quick", "quick"]


def test_a_recipient_domains_limit_keeps_its_own_mail_alone(office: Office) -> None:
    limit(office, RateLimits(domains={"gmail.com": Limit(RARELY)}))
    to_gmail = [office.enqueue(to=to) for to in ("a@gmail.com", "b@gmail.com", ["c@example.com", "D <d@Gmail.com>"])]
    other = office.enqueue()

    office.deliver(*to_gmail, other)

    assert standing(office, *to_gmail, other) == [("SENT", 0, 1), ("PENDING", 0, 1), ("PENDING", 0, 0), ("SENT", 0, 1)]
    assert waiting_for(office, *to_gmail[1:]) == [("recipient_domain", "gmail.com", RARELY)] * 2


def test_where_another_provider_may_step_in_nothing_waits(office: Office) -> None:
    limit(office, RateLimits(providers={"first": Limit(RARELY)}), Routes(("first", "second")))
    ids = [office.enqueue() for _ in range(3)]

    office.deliver(*ids)

    assert [office.row(id_)["provider"] for id_ in ids] == ["first", "second", "second"]


def test_a_provider_that_is_asked_too_often_gets_its_pause_and_no_mail_loses_an_attempt(office: Office) -> None:
    limit(office, RateLimits())
    office.provider.fail_next(
        ProviderError("resend_429", "slow down", error_class=ErrorClass.TRANSIENT, pause_seconds=20)
    )
    told, other = office.enqueue(), office.enqueue(priority=Priority.HIGH)

    office.deliver(told, other)

    assert standing(office, told, other) == [("PENDING", 0, 1)] * 2
    [[told_seconds, other_seconds]] = office.connection.execute(
        "SELECT min(extract(epoch FROM due_at - now())), max(extract(epoch FROM due_at - now())) FROM email_messages"
    ).fetchall()
    assert 10 < told_seconds <= other_seconds <= 20 * 1.2
    assert office.connection.execute("SELECT FROM outbox_holds").fetchall() == []


@pytest.mark.parametrize("settled", [{}, {"b@example.com": RecipientOutcome(State.REFUSED, "550", "unknown")}])
def test_a_person_who_has_raised_a_spent_quota_need_not_wait_for_its_end(
    office: Office, settled: dict[str, RecipientOutcome]
) -> None:
    limit(office, RateLimits())
    spent = ProviderError("smtp_550", "quota", error_class=ErrorClass.UNAVAILABLE, pause_seconds=20 * 3600)
    if settled:
        send = office.provider.send
        results = iter([SendResult(settled, pause_seconds=20 * 3600, cut_short=spent)])
        office.provider.send = lambda mail, deadline: next(results, None) or send(mail, deadline)
    else:
        office.provider.fail_next(spent)
    told, other = office.enqueue(to=["a@example.com", "b@example.com"]), office.enqueue()
    office.deliver(told, other)
    assert standing(office, told, other) == [("PENDING", 0, 1), ("PENDING", 0, 0)]
    [[told_seconds]] = office.connection.execute(
        "SELECT extract(epoch FROM due_at - now()) FROM email_messages WHERE id = %s", [told]
    ).fetchall()
    assert told_seconds <= 60

    pause_resume.resume(office.connection, Scope.PROVIDER, "memory")
    office.due_now()
    office.deliver(other, told)

    assert {status for status, *_ in standing(office, told, other)} == {"SENT"}


@pytest.mark.parametrize("priority", [Priority.NORMAL, Priority.HIGH])
def test_a_message_that_waited_is_sent_like_any_other(office: Office, priority: Priority) -> None:
    limit(office, RateLimits(providers={"memory": Limit(RARELY)}))
    first, second = office.enqueue(priority=priority), office.enqueue(priority=priority)
    office.deliver(first, second)
    office.connection.execute("UPDATE email_messages SET hold_id = NULL")
    limit(office, RateLimits())

    office.deliver(second)

    row = office.row(second)
    assert (row["status"], row["attempt_count"], row["error_code"], row["claims"]) == ("SENT", 0, None, 2)


def test_a_provider_that_asks_for_short_pauses_costs_no_attempt_however_long_it_does(office: Office) -> None:
    """Though its error is of a class that counts, as in providers that others wrote."""
    for began_seconds_ago in (0, 3600):
        id_ = office.enqueue()
        slow = ProviderError("pigeon_429", "slow down", error_class=ErrorClass.TRANSIENT, pause_seconds=5)
        office.provider.fail_next(slow)
        age_failures(office.connection, MAIL, began_seconds_ago)
        office.deliver(id_)

        assert (office.row(id_)["status"], office.row(id_)["attempt_count"]) == ("PENDING", 0)
