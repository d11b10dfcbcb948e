"""A provider that fails is held, tried by one mail at a time, and free again when that gets through."""

from __future__ import annotations

import time
from dataclasses import replace
from typing import Any
from uuid import UUID

import pytest

from outbox_mail.errors import ErrorClass, ProviderError, Reach
from outbox_mail.mail.outbox import MAIL
from outbox_mail.mail.providers.base import Capabilities, Composed, Deadline, RecipientOutcome, SendResult, State
from outbox_mail.mail.providers.memory import MemoryProvider
from outbox_mail.mail.routes import Routes
from outbox_mail.operations.holds import pause_resume
from outbox_mail.outbox.deliver.circuit_breakers import CircuitBreakers
from outbox_mail.outbox.holds import circuit_breaker, parking
from outbox_mail.outbox.policy.model import ProbePolicy
from outbox_mail.outbox.signals import Signals

Office = Any

WRONG_KEY = ProviderError("smtp_535", "bad credentials", error_class=ErrorClass.OPERATOR)
UNREACHABLE = ProviderError("smtp_connect_failed", "refused", error_class=ErrorClass.TRANSIENT)
OVERLOADED = ProviderError("smtp_421", "too busy", error_class=ErrorClass.TRANSIENT)
IN_DOUBT = ProviderError("outcome_unknown", "no answer", error_class=ErrorClass.UNKNOWN)


def fail(provider: MemoryProvider, error: ProviderError, times: int = 1) -> None:
    # Each raised once: an exception gathers a traceback and the provider's name.
    provider.fail_next(*(ProviderError(error.code, str(error), error_class=error.error_class) for _ in range(times)))


def holds(office: Office) -> list[tuple[Any, ...]]:
    found: list[tuple[Any, ...]] = office.connection.execute(
        "SELECT value, error_class, until IS NULL FROM outbox_holds WHERE kind = 'breaker' ORDER BY value"
    ).fetchall()
    return found


def standing(office: Office, *ids: UUID) -> list[tuple[str, int, bool]]:
    rows = [office.row(id_) for id_ in ids]
    return [(row["status"], row["attempt_count"], row["hold_id"] is not None) for row in rows]


def probe_is_due(office: Office) -> None:
    office.connection.execute("UPDATE outbox_holds SET probe_at = now()")


def relay_looks(office: Office) -> int:
    """What the relay does of the holds; how many messages may go."""
    freed: int = circuit_breaker.release_due_probes(office.connection, MAIL)
    return freed + parking.release_held(office.connection, MAIL, limit=100)


def test_a_provider_that_can_not_be_reached_is_held_at_once_and_no_attempt_is_counted(office: Office) -> None:
    first, second = office.enqueue(), office.enqueue()
    fail(office.provider, UNREACHABLE)

    office.deliver(first, second)

    assert holds(office) == [("memory", "transient", True)]
    assert standing(office, first, second) == [("PENDING", 0, True)] * 2
    assert office.row(first)["error_code"] == "smtp_connect_failed"
    assert office.said() == ["Claimed", "ProviderHeld", "Released", "Withdrawn"]


def test_a_wrong_key_holds_the_provider_with_the_second_message_that_meets_it(office: Office) -> None:
    ids = [office.enqueue() for _ in range(4)]
    fail(office.provider, WRONG_KEY, 4)

    office.deliver(ids[0])
    assert holds(office) == []
    office.deliver(ids[1])
    assert holds(office) == [("memory", "operator", True)]
    office.deliver(*ids[2:])

    assert holds(office) == [("memory", "operator", True)]
    assert standing(office, *ids) == [("PENDING", 0, False), *[("PENDING", 0, True)] * 3]


def test_a_sender_that_the_provider_does_not_know_keeps_nobody_else(office: Office) -> None:
    unknown = office.enqueue()
    fail(office.provider, WRONG_KEY, 3)
    for _ in range(3):
        office.due_now()
        office.deliver(unknown)

    other = office.enqueue()
    office.deliver(other)

    assert (holds(office), standing(office, unknown, other)) == ([], [("PENDING", 0, False), ("SENT", 0, False)])


def test_one_mail_tries_it_and_its_success_lets_the_others_go(office: Office) -> None:
    ids = [office.enqueue() for _ in range(4)]
    fail(office.provider, UNREACHABLE)
    office.deliver(*ids)
    assert relay_looks(office) == 0

    probe_is_due(office)
    assert relay_looks(office) == 1
    assert relay_looks(office) == 0
    [probe] = [id_ for id_ in ids[1:] if office.row(id_)["hold_id"] is None]
    office.deliver(*ids[1:])

    assert office.row(probe)["status"] == "SENT"
    assert len(office.provider.sent) == 1
    assert office.said()[-1] == "ProviderRecovered"
    assert relay_looks(office) == 3
    office.due_now()
    office.deliver(*ids)
    assert standing(office, *ids) == [("SENT", 0, False)] * 4
    assert len(office.provider.sent) == 4


def test_a_mail_that_tries_it_in_vain_doubles_the_wait_and_leaves_the_next_try_to_another(office: Office) -> None:
    ids = [office.enqueue() for _ in range(3)]
    fail(office.provider, UNREACHABLE, 3)
    office.deliver(*ids)
    waits = []
    for _ in range(2):
        probe_is_due(office)
        assert relay_looks(office) == 1
        office.deliver(*ids)
        [(seconds,)] = office.connection.execute("SELECT probe_seconds FROM outbox_holds").fetchall()
        waits.append(seconds)

    assert waits == [20, 40]
    # Each of the three has been tried once, none has used up an attempt.
    assert [office.row(id_)["claims"] for id_ in ids] == [1, 1, 1]
    assert [office.row(id_)["attempt_count"] for id_ in ids] == [0, 0, 0]


def test_a_run_of_failures_holds_it_and_a_success_ends_the_run(office: Office) -> None:
    ids = [office.enqueue() for _ in range(7)]
    office.deliver(ids[0])
    fail(office.provider, OVERLOADED, 2)
    office.deliver(*ids[1:3])
    office.deliver(ids[3])
    fail(office.provider, OVERLOADED, 3)

    office.deliver(*ids[4:6])
    assert holds(office) == []
    office.deliver(ids[6])

    assert holds(office) == [("memory", "transient", True)]
    # Only the failures that opened the circuit are refunded.
    assert [office.row(id_)["attempt_count"] for id_ in ids] == [0, 1, 1, 0, 0, 0, 0]


def test_one_message_that_fails_again_and_again_holds_nobody(office: Office) -> None:
    id_ = office.enqueue()
    for _ in range(3):
        office.others_pass()
        fail(office.provider, OVERLOADED)
        office.due_now()
        office.deliver(id_)

    assert (holds(office), office.row(id_)["status"]) == ([], "FAILED")


def test_unrecognised_deferrals_open_a_circuit_that_does_not_delay_other_domains(office: Office) -> None:
    office.others_pass()
    addresses = ["a@one.example", "b@one.example", "c@two.example"]
    for address in addresses:
        office.provider.answer(address, RecipientOutcome(State.DEFERRED, "451", "later", Reach.PERHAPS_ALL))
    ids = [office.enqueue(to=address) for address in addresses]

    office.deliver(*ids)

    assert holds(office) == [("memory", "transient", True)]
    assert {state[:2] for state in standing(office, *ids)} == {("PENDING", 0)}
    office.connection.execute("UPDATE outbox_holds SET early_probe_at = now() + interval '1 h'")
    office.others_pass()
    assert holds(office) == [("memory", "transient", False)]


def test_failures_from_before_another_process_got_through_do_not_hold_it_again(office: Office) -> None:
    fail(office.provider, OVERLOADED, 2)
    office.deliver(*(office.enqueue() for _ in range(2)))
    breakers = CircuitBreakers(office.delivery.database, MAIL, Signals(), ProbePolicy(), failures=3)
    replace(office.delivery, dispatch=replace(office.delivery.dispatch, breakers=breakers)).deliver(office.enqueue())
    fail(office.provider, OVERLOADED)

    office.deliver(office.enqueue())

    assert holds(office) == []


def test_a_send_that_waits_in_vain_while_another_process_passes_mail_holds_nobody(office: Office) -> None:
    there = office.delivery.dispatch
    breakers = CircuitBreakers(office.delivery.database, MAIL, Signals(), ProbePolicy(), failures=3)
    here = replace(office.delivery, dispatch=replace(there, breakers=breakers))
    take = office.provider.send

    def wait_in_vain(mail: Composed, deadline: Deadline) -> SendResult:
        office.provider.send = take
        # The question who passed since then reaches the database a little later than it was made.
        time.sleep(0.5)
        office.others_pass()
        raise ProviderError("smtp_421", "too many connections", error_class=ErrorClass.UNAVAILABLE)

    office.provider.send = wait_in_vain
    id_ = office.enqueue()
    here.deliver(id_)

    assert (holds(office), standing(office, id_)) == ([], [("PENDING", 0, False)])


def test_a_mail_that_the_provider_was_never_asked_to_carry_is_no_proof_that_it_works(office: Office) -> None:
    office.provider.capabilities = Capabilities(max_recipients=1)
    ids = [office.enqueue(to=["a@example.com", "b@example.com"]) for _ in range(3)]
    office.deliver(office.enqueue())
    office.connection.execute(
        """INSERT INTO outbox_holds (scope, value, kind, reason, held_by, error_class, probe_seconds, probe_at)
            VALUES ('provider', 'memory', 'breaker', 'x', 'x', 'transient', 10, now())"""
    )
    office.deliver(*ids)
    assert relay_looks(office) == 1

    office.deliver(*ids)

    assert sorted(status for status, _, _ in standing(office, *ids)) == ["FAILED", "PENDING", "PENDING"]
    assert holds(office) == [("memory", "transient", True)]
    assert relay_looks(office) == 1


def test_of_an_ordering_key_the_message_whose_turn_it_is_tries_the_provider(office: Office) -> None:
    ids = [office.enqueue(ordering_key="order-1") for _ in range(5)]
    fail(office.provider, UNREACHABLE)
    office.deliver(ids[0])
    office.due_now()
    office.deliver(*ids)
    assert standing(office, *ids) == [("PENDING", 0, True)] * 5

    probe_is_due(office)
    assert relay_looks(office) == 1
    office.deliver(*ids)

    assert office.row(ids[0])["status"] == "SENT"


def test_a_probe_that_is_lost_is_replaced(office: Office) -> None:
    ids = [office.enqueue() for _ in range(3)]
    fail(office.provider, UNREACHABLE)
    office.deliver(*ids)
    probe_is_due(office)
    assert relay_looks(office) == 1
    [probe] = [id_ for id_ in ids[1:] if office.row(id_)["hold_id"] is None]

    office.connection.execute(
        "UPDATE email_messages SET status = 'FAILED', failed_at = now(), error_code = 'cancelled' WHERE id = %s",
        [probe],
    )

    assert relay_looks(office) == 1


@pytest.fixture
def second(office: Office) -> MemoryProvider:
    """Another provider beside the office's own, which steps in for it."""
    second = MemoryProvider()
    among = {"first": office.provider, "second": second}
    dispatch = replace(office.delivery.dispatch, providers=among, routes=Routes(tuple(among)))
    office.delivery = replace(office.delivery, dispatch=dispatch)
    return second


def test_another_provider_steps_in_at_once_when_the_mail_surely_did_not_go_out(
    office: Office, second: MemoryProvider
) -> None:
    ids = [office.enqueue() for _ in range(3)]
    fail(office.provider, UNREACHABLE, 3)

    office.deliver(*ids)

    assert standing(office, *ids) == [("SENT", 0, False)] * 3
    assert {office.row(id_)["provider"] for id_ in ids} == {"second"}
    assert holds(office) == [("first", "transient", True)]
    # Only the first mail asked the one that fails.
    assert len(office.provider._errors) == 2


def test_mail_that_goes_by_another_tries_the_held_one_when_its_time_comes(
    office: Office, second: MemoryProvider
) -> None:
    fail(office.provider, UNREACHABLE, 2)
    office.deliver(office.enqueue())
    probe_is_due(office)
    office.deliver(office.enqueue())
    assert [(seconds,) for (seconds,) in office.connection.execute("SELECT probe_seconds FROM outbox_holds")] == [(20,)]
    assert (len(office.provider.sent), len(second.sent)) == (0, 2)

    probe_is_due(office)
    office.deliver(office.enqueue())
    office.deliver(office.enqueue())

    assert (len(office.provider.sent), len(second.sent)) == (2, 2)
    assert holds(office) == [("first", "transient", False)]


def test_a_provider_that_a_person_paused_is_not_tried_when_it_failed_before(
    office: Office, second: MemoryProvider
) -> None:
    fail(office.provider, UNREACHABLE)
    office.deliver(office.enqueue())
    pause_resume.pause(office.connection, pause_resume.Scope.PROVIDER, "first", by="ops", reason="contract ended")
    # Whichever of the two is read last.
    for kind in ("pause", "breaker"):
        office.connection.execute("UPDATE outbox_holds SET probe_at = now() WHERE kind = 'breaker'")
        office.connection.execute("UPDATE outbox_holds SET id = DEFAULT WHERE kind = %s", [kind])
        office.deliver(office.enqueue())

    assert (len(office.provider.sent), len(second.sent)) == (0, 3)


def test_with_all_held_messages_are_parked_and_go_by_whoever_recovers_first(
    office: Office, second: MemoryProvider
) -> None:
    ids = [office.enqueue() for _ in range(4)]
    fail(office.provider, UNREACHABLE)
    fail(second, UNREACHABLE)
    office.deliver(*ids)
    assert standing(office, *ids) == [("PENDING", 0, True)] * 4
    assert office.row(ids[1])["error_code"] == "provider_held"

    probe_is_due(office)
    fail(office.provider, UNREACHABLE)
    assert relay_looks(office) == 1
    office.deliver(*ids)

    assert len(second.sent) == 1
    assert relay_looks(office) == 3
    office.deliver(*ids)
    assert (standing(office, *ids), len(second.sent)) == ([("SENT", 0, False)] * 4, 4)


def test_after_an_unknown_outcome_only_the_same_provider_is_asked_while_it_knows_the_mail(
    office: Office, second: MemoryProvider
) -> None:
    office.provider.capabilities = Capabilities(idempotency_seconds=3600)
    id_ = office.enqueue()
    fail(office.provider, IN_DOUBT)
    fail(office.provider, UNREACHABLE, 3)
    office.deliver(id_)

    for _ in range(2):
        office.due_now()
        office.deliver(id_)
    assert (standing(office, id_), second.sent) == ([("PENDING", 1, False)], [])

    office.connection.execute("UPDATE email_messages SET bound_until = now()")
    office.due_now()
    office.deliver(id_)
    assert (office.row(id_)["status"], len(second.sent)) == ("SENT", 1)


@pytest.mark.parametrize("why", ["its template prefers that", "the provider knows no tokens"])
def test_after_an_unknown_outcome_another_provider_is_asked_when(
    office: Office, second: MemoryProvider, why: str
) -> None:
    office.template("CODE", body="x", manifest="duplicate_rather_than_late = true\n")
    office.provider.capabilities = Capabilities(idempotency_seconds=3600 if "template" in why else 0)
    id_ = office.enqueue(template="CODE" if "template" in why else "HELLO")
    fail(office.provider, IN_DOUBT)
    fail(office.provider, UNREACHABLE)
    office.deliver(id_)

    office.due_now()
    office.deliver(id_)

    assert (office.row(id_)["status"], len(second.sent)) == ("SENT", 1)


def test_mail_parked_for_a_provider_that_was_taken_out_goes_by_the_one_that_is_there(office: Office) -> None:
    ids = [office.enqueue() for _ in range(4)]
    office.connection.execute(
        """INSERT INTO outbox_holds (scope, value, kind, reason, held_by, error_class, probe_seconds, probe_at)
            VALUES ('provider', 'gone', 'breaker', 'x', 'x', 'operator', 10, now())"""
    )
    office.connection.execute("UPDATE email_messages SET hold_id = (SELECT id FROM outbox_holds)")
    assert relay_looks(office) == 1
    office.deliver(*ids)

    assert relay_looks(office) == 3
    office.deliver(*ids)

    assert standing(office, *ids) == [("SENT", 0, False)] * 4
    assert holds(office) == [("gone", "operator", False)]


def test_a_provider_that_is_added_while_all_others_are_held_carries_what_is_parked(
    office: Office, second: MemoryProvider
) -> None:
    ids = [office.enqueue() for _ in range(4)]
    fail(office.provider, UNREACHABLE, 2)
    fail(second, UNREACHABLE, 2)
    office.deliver(*ids)
    among = {**office.delivery.dispatch.providers, "third": MemoryProvider()}
    dispatch = replace(office.delivery.dispatch, providers=among, routes=Routes(tuple(among)))
    office.delivery = replace(office.delivery, dispatch=dispatch)
    probe_is_due(office)
    assert relay_looks(office) == 1
    office.deliver(*ids[1:])

    assert relay_looks(office) == 3
    office.due_now()
    office.deliver(*ids)

    assert [office.row(id_)["provider"] for id_ in ids] == ["third"] * 4


def test_a_mail_in_doubt_goes_by_no_other_provider_even_if_a_pause_was_asked_for(
    office: Office, second: MemoryProvider
) -> None:
    id_ = office.enqueue()
    office.provider.fail_next(ProviderError("x", "slow", error_class=ErrorClass.UNKNOWN, pause_seconds=2))

    office.deliver(id_)

    assert (second.sent, standing(office, id_)) == ([], [("PENDING", 1, False)])


def test_a_hold_names_no_recipient(office: Office) -> None:
    words = 'relay <ayse@example.com>: "ayse yılmaz"@example.com refused'
    office.provider.fail_next(ProviderError("smtp_connect_failed", words, error_class=ErrorClass.TRANSIENT))

    office.deliver(office.enqueue())

    [(reason,)] = office.connection.execute("SELECT reason FROM outbox_holds").fetchall()
    assert reason == "relay <***@example.com>: ***@example.com refused"
