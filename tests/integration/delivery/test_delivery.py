"""One message from claim to SENT, and every way in which that can go wrong."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from typing import Any
from uuid import UUID, uuid4

import psycopg
import pytest

from outbox_mail import Attachment
from outbox_mail.errors import ErrorClass, ProviderError
from outbox_mail.mail.outbox import MAIL
from outbox_mail.mail.providers.base import Composed, Deadline, SendResult
from outbox_mail.mail.sender_domains import SenderDomains
from outbox_mail.mail.templates import Templates
from outbox_mail.outbox import signals, transitions
from outbox_mail.outbox.db.pool import Database
from outbox_mail.outbox.signals import Claimed, DatabaseUnavailable, Signal
from outbox_mail.testing.waiting import until

Office = Any
Send = Callable[[Composed, Deadline], SendResult]


def all_in(database: Database) -> bool:
    """Whether every connection of the pool lies in it."""
    stats = database._pool.get_stats()
    return stats["pool_available"] == stats["pool_size"]


def transient(**options: Any) -> ProviderError:
    return ProviderError("smtp_421", "try later", error_class=ErrorClass.TRANSIENT, **options)


def test_a_message_is_rendered_sent_and_recorded(office: Office) -> None:
    id_ = office.enqueue(parameters={"name": "Ayşe"}, cc="cc@example.com", bcc="bcc@example.com")

    office.deliver(id_)

    (mail,) = office.provider.sent
    assert (mail.id, mail.message_id) == (id_, f"<{id_.hex}@mail.example.com>")
    assert set(mail.recipients) == {"ayse@example.com", "cc@example.com", "bcc@example.com"}
    assert b"bcc@example.com" not in mail.data
    row = office.row(id_)
    assert (row["status"], row["provider"], row["attempt_count"], row["outcomes"]) == ("SENT", "memory", 0, None)
    assert office.said() == ["Claimed", "Accepted"]


def test_a_delivered_message_takes_one_claim_and_one_sent(office: Office, monkeypatch: pytest.MonkeyPatch) -> None:
    id_ = office.enqueue()
    statements: list[str] = []
    original = psycopg.Cursor.execute

    def counting(cursor: Any, query: Any, *args: Any, **options: Any) -> Any:
        # A new connection is asked what it was given.
        if "email_messages" in str(query):
            statements.append(" ".join(str(query).split()))
        return original(cursor, query, *args, **options)

    monkeypatch.setattr(psycopg.Cursor, "execute", counting)
    office.deliver(id_)

    assert [sql.split(" SET ")[0] for sql in statements] == ["UPDATE email_messages m"] * 2
    assert "status = 'SENDING'" in statements[0]
    assert "status = 'SENT'" in statements[1]


def test_the_same_row_is_composed_to_the_same_bytes_on_every_attempt(office: Office) -> None:
    id_ = office.enqueue()
    seen: list[Composed] = []
    original: Send = office.provider.send

    def failing(mail: Composed, deadline: Deadline) -> SendResult:
        seen.append(mail)
        if len(seen) < 3:
            raise transient()
        return original(mail, deadline)

    office.provider.send = failing
    for _ in range(3):
        office.deliver(id_)
        office.due_now()

    assert len({(mail.data, mail.message_id) for mail in seen}) == 1
    assert office.row(id_)["status"] == "SENT"
    claimed = [signal.first_try_seconds for signal in office.signals if isinstance(signal, signals.Claimed)]
    assert [seconds is None for seconds in claimed] == [False, True, True]
    assert [signal.provider for signal in office.signals if isinstance(signal, signals.Retried)] == ["memory"] * 2


def test_a_message_that_is_not_there_to_be_sent_is_left_alone(office: Office) -> None:
    id_ = office.enqueue(send_at=datetime.now(UTC) + timedelta(hours=1))

    for each in (id_, uuid4()):
        office.deliver(each)

    assert office.provider.sent == []
    assert [signal.reason for signal in office.signals] == ["not_due", "gone"]


def test_a_second_delivery_of_one_id_withdraws(office: Office) -> None:
    id_ = office.enqueue()
    office.deliver(id_)
    office.deliver(id_)

    assert len(office.provider.sent) == 1
    assert office.signals[-1].reason == "finished"


def test_a_message_that_is_worthless_by_now_ends_failed(office: Office) -> None:
    id_ = office.enqueue(expires_at=datetime.now(UTC) + timedelta(hours=1))
    office.connection.execute("UPDATE email_messages SET expires_at = now() - interval '1 second'")

    office.deliver(id_)

    assert (office.row(id_)["status"], office.row(id_)["error_code"]) == ("FAILED", "expired")
    assert office.provider.sent == []
    assert office.said() == ["Withdrawn", "Failed"]


def test_a_message_that_expired_by_its_template_is_sent_when_a_person_wants_it_so(office: Office) -> None:
    office.template("CODE", manifest="expires_after_seconds = 600\n")
    id_ = office.enqueue(template="CODE", parameters={"name": "x"})
    office.connection.execute("UPDATE email_messages SET created_at = now() - interval '1 hour'")
    office.deliver(id_)
    assert office.row(id_)["error_code"] == "expired"

    # Whatever it ended by, perhaps before it expired.
    office.connection.execute("UPDATE email_messages SET error_code = 'template_error'")
    assert transitions.requeue(office.connection, MAIL, id_, reason="all the same")
    office.deliver(id_)

    assert office.row(id_)["status"] == "SENT"


def test_a_message_that_was_due_before_all_time_has_waited_since_it_was_written(office: Office) -> None:
    id_ = office.enqueue()
    office.connection.execute("UPDATE email_messages SET due_at = '-infinity'")

    office.deliver(id_)

    (claimed,) = [signal for signal in office.signals if isinstance(signal, Claimed)]
    assert 0 <= claimed.waited_seconds < 3600


@pytest.mark.parametrize(
    ("age", "columns", "status"),
    [
        ("599 seconds", "", "SENT"),
        ("601 seconds", "", "FAILED"),
        ("601 seconds", ", send_at = now() - interval '1 second'", "SENT"),
        ("601 seconds", ", expires_at = now() + interval '1 day'", "SENT"),
    ],
)
def test_a_template_may_say_how_long_its_mails_are_worth_sending(
    office: Office, age: str, columns: str, status: str
) -> None:
    office.template("CODE", manifest="expires_after_seconds = 600\n")
    id_ = office.enqueue(template="CODE", parameters={"name": "x"})
    office.connection.execute(f"UPDATE email_messages SET created_at = now() - interval '{age}'{columns}")

    office.deliver(id_)

    assert office.row(id_)["status"] == status
    assert office.row(id_)["error_code"] == (None if status == "SENT" else "expired")
    assert len(office.provider.sent) == (status == "SENT")


@pytest.mark.parametrize(
    ("message", "code"),
    [
        ({"template": "UNKNOWN"}, "template_not_found"),
        ({"template": "NEEDS_NAME"}, "parameter_missing"),
        ({"template": "BROKEN"}, "template_error"),
    ],
)
def test_a_template_that_cannot_be_rendered_is_permanent(office: Office, message: dict[str, Any], code: str) -> None:
    office.template("NEEDS_NAME")
    office.template("BROKEN", body="{% if %}")
    id_ = office.enqueue(**message)

    office.deliver(id_)

    row = office.row(id_)
    assert (row["status"], row["error_code"], row["attempt_count"]) == ("FAILED", code, 1)
    assert message["template"] in row["error_message"]


def test_a_mended_template_heals_a_requeued_message(office: Office) -> None:
    office.template("FIXED", body="{{ missing }}")
    id_ = office.enqueue(template="FIXED")
    office.deliver(id_)
    office.template("FIXED", body="whole again")
    transitions.requeue(office.connection, MAIL, id_, reason="mended")
    until = time.monotonic() + 60
    while office.row(id_)["status"] != "SENT" and time.monotonic() < until:
        if office.row(id_)["status"] == "FAILED":
            transitions.requeue(office.connection, MAIL, id_, reason="mended")
        office.deliver(id_)

    assert b"whole again" in office.provider.sent[0].data


def test_a_transient_failure_is_retried_with_backoff_until_the_ceiling(office: Office) -> None:
    id_ = office.enqueue()
    delays = []
    for attempt in range(1, 4):
        office.others_pass()
        office.provider.fail_next(transient())
        office.deliver(id_)
        row = office.row(id_)
        assert (row["attempt_count"], row["error_code"]) == (attempt, "smtp_421")
        if attempt < 3:
            assert row["status"] == "PENDING"
            assert row["published_at"] is None
            delays.append((row["due_at"] - datetime.now(UTC)).total_seconds())
            office.due_now()

    assert office.row(id_)["status"] == "FAILED"
    assert 29 < delays[0] < 37
    assert 119 < delays[1] < 145
    assert office.connection.execute("SELECT count(*) FROM email_attempts").fetchone() == (3,)


@dataclass
class Broker:
    """Carries every wait, unless it is away."""

    takes: bool
    sent: list[tuple[UUID, int, float]] = field(default_factory=list)

    def reserve(self, _delay_seconds: float) -> bool:
        return True

    def send(self, id_: UUID, priority: int, delay_seconds: float) -> bool:
        self.sent.append((id_, priority, delay_seconds))
        return self.takes


@pytest.mark.parametrize("takes", [True, False])
def test_a_wait_that_the_broker_carries_is_marked_out(office: Office, *, takes: bool) -> None:
    id_ = office.enqueue(priority=1)
    office.provider.fail_next(transient(retry_after_seconds=300))
    broker = Broker(takes)
    office.delivery = replace(office.delivery, countdowns=broker)

    office.deliver(id_)

    [(sent, priority, delay_seconds)] = broker.sent
    assert (sent, priority) == (id_, 1)
    assert delay_seconds >= 300
    assert (office.row(id_)["published_at"] is not None) is takes


def test_an_operators_fault_burns_no_attempt(office: Office) -> None:
    id_ = office.enqueue()
    office.provider.fail_next(ProviderError("smtp_535", "bad credentials", error_class=ErrorClass.OPERATOR))

    office.deliver(id_)

    row = office.row(id_)
    assert (row["status"], row["attempt_count"], row["error_code"]) == ("PENDING", 0, "smtp_535")
    assert row["due_at"] > datetime.now(UTC) + timedelta(seconds=50)
    assert office.said() == ["Claimed", "Released"]


def test_an_unknown_outcome_is_retried_unless_the_template_forbids_it(office: Office) -> None:
    unknown = ProviderError("connection_lost", "no final reply", error_class=ErrorClass.UNKNOWN)
    office.template("ONCE", body="x", manifest='delivery = "at_most_once"\n')
    usual = office.enqueue()
    office.provider.fail_next(unknown)
    office.deliver(usual)
    # The list of at-most-once templates is kept for a while; a new delivery reads it anew.
    office.mail(templates=Templates([office.folder]))
    once = office.enqueue(template="ONCE")
    office.provider.fail_next(unknown)
    office.deliver(once)

    assert office.row(usual)["status"] == "PENDING"
    row = office.row(once)
    assert (row["status"], row["error_code"]) == ("FAILED", "outcome_unknown")


def test_a_templates_own_ceiling_of_attempts_counts(office: Office) -> None:
    office.template("IMPATIENT", body="x", manifest="max_attempts = 1\n")
    id_ = office.enqueue(template="IMPATIENT")
    office.others_pass()
    office.provider.fail_next(transient())

    office.deliver(id_)

    assert office.row(id_)["status"] == "FAILED"


def test_a_bug_in_a_part_is_retried_and_names_no_value_of_the_row(
    office: Office, caplog: pytest.LogCaptureFixture
) -> None:
    id_ = office.enqueue(parameters={"secret": "hunter2"})

    def broken(mail: Composed, deadline: Deadline) -> SendResult:
        raise RuntimeError("hunter2 " + mail.recipients[0])

    office.provider.send = broken
    office.deliver(id_)

    row = office.row(id_)
    assert (row["status"], row["error_code"]) == ("PENDING", "internal_error")
    assert "hunter2" not in row["error_message"]
    assert caplog.records[-1].message == "delivery_internal_error"
    assert "hunter2" not in caplog.text
    assert "ayse@example.com" not in caplog.text


def test_no_connection_is_held_while_the_provider_is_called(office: Office) -> None:
    id_ = office.enqueue()
    original: Send = office.provider.send
    states: list[tuple[Any, ...]] = []

    def watching(mail: Composed, deadline: Deadline) -> SendResult:
        # The pool may still be making a connection; one held by this thread would be out until the deadline.
        states.append((until(lambda: all_in(office.delivery.database)),))
        states.extend(
            office.connection.execute(
                "SELECT state FROM pg_stat_activity WHERE application_name = 'outbox-mail test'"
                " AND datname = current_database()"
            ).fetchall()
        )
        return original(mail, deadline)

    office.provider.send = watching
    office.deliver(id_)

    assert set(states) == {("idle",), (True,)}


def test_acceptance_is_recorded_though_the_connections_were_cut_meanwhile(office: Office) -> None:
    id_ = office.enqueue()
    original: Send = office.provider.send

    def cutting(mail: Composed, deadline: Deadline) -> SendResult:
        result = original(mail, deadline)
        office.connection.execute(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity"
            " WHERE application_name = 'outbox-mail test' AND datname = current_database()"
        )
        return result

    office.provider.send = cutting
    office.deliver(id_)

    assert office.row(id_)["status"] == "SENT"
    assert office.said()[-1] == "Accepted"


def test_acceptance_is_recorded_though_the_database_takes_no_writes_for_a_while(office: Office) -> None:
    """As when it has just become a standby, and new sessions soon lead to the one that takes writes."""
    id_ = office.enqueue()
    original: Send = office.provider.send
    name = office.connection.info.dbname

    def new_sessions_are_read_only(answer: str) -> None:
        office.connection.execute(f"ALTER DATABASE {name} SET default_transaction_read_only = {answer}".encode())

    def becoming_a_standby(mail: Composed, deadline: Deadline) -> SendResult:
        result = original(mail, deadline)
        new_sessions_are_read_only("on")
        office.connection.execute(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity"
            " WHERE application_name = 'outbox-mail test' AND datname = current_database()"
        )
        return result

    def leading_elsewhere(signal: Signal) -> None:
        if isinstance(signal, DatabaseUnavailable) and "ReadOnly" in signal.reason:
            new_sessions_are_read_only("off")

    office.provider.send = becoming_a_standby
    office.delivery.signals.subscribe(leading_elsewhere)
    office.deliver(id_)

    assert any("ReadOnly" in signal.reason for signal in office.signals if isinstance(signal, DatabaseUnavailable))
    assert office.row(id_)["status"] == "SENT"
    assert len(office.provider.sent) == 1


def test_a_mail_is_not_sent_when_its_lease_has_run_out(office: Office) -> None:
    """Its worker was stopped, or its template took too long: by now another may have sent it."""
    id_ = office.enqueue()
    object.__setattr__(office.delivery, "send_within_seconds", 0.0)

    office.deliver(id_)

    row = office.row(id_)
    assert office.provider.sent == []
    assert (row["status"], row["error_code"], row["attempt_count"]) == ("PENDING", "late", 0)
    assert "lease" in row["error_message"]


def test_a_holder_that_was_robbed_says_so_and_changes_nothing(office: Office) -> None:
    id_ = office.enqueue()

    def slow(mail: Composed, deadline: Deadline) -> SendResult:
        office.connection.execute("UPDATE email_messages SET locked_at = now() - interval '1 hour'")
        transitions.reap(office.connection, MAIL, lease_seconds=60, max_reaps=5, limit=10)
        raise transient()

    office.provider.send = slow
    office.deliver(id_)

    assert office.row(id_)["attempt_count"] == 0
    assert office.said()[-1] == "ClaimLost"


def test_a_duplicate_is_counted_and_a_late_acceptance_still_counts(office: Office) -> None:
    id_ = office.enqueue()
    original: Send = office.provider.send

    def robbed(mail: Composed, deadline: Deadline) -> SendResult:
        office.provider.send = original
        office.connection.execute("UPDATE email_messages SET locked_at = now() - interval '1 hour'")
        transitions.reap(office.connection, MAIL, lease_seconds=60, max_reaps=5, limit=10)
        office.deliver(id_)
        return original(mail, deadline)

    office.provider.send = robbed
    office.deliver(id_)

    assert office.row(id_)["status"] == "SENT"
    assert office.said()[-1] == "AcceptedAgain"


def test_whoever_finishes_the_head_of_a_key_delivers_the_next(office: Office) -> None:
    ids = [office.enqueue(ordering_key="k") for _ in range(4)]
    office.connection.execute("UPDATE email_messages SET due_at = now() + interval '1 h' WHERE id = %s", (ids[3],))
    # As the relay parks what is behind another.
    office.connection.execute("UPDATE email_messages SET hold_id = 0 WHERE id = %s", (ids[1],))

    office.deliver(ids[2])
    assert office.provider.sent == []
    office.deliver(ids[0])

    assert [mail.id for mail in office.provider.sent] == ids[:3]
    assert office.row(ids[3])["status"] == "PENDING"


def test_the_next_of_a_key_waits_for_its_hold(office: Office) -> None:
    ids = [office.enqueue(ordering_key="k") for _ in range(2)]
    office.connection.execute("UPDATE email_messages SET hold_id = 7 WHERE id = %s", (ids[1],))

    office.deliver(ids[0])

    assert office.row(ids[1])["hold_id"] == 7


def test_a_store_that_stays_down_is_asked_less_and_less_often(office: Office) -> None:
    store = office.folder.parent / "files"
    store.rmdir()
    id_ = office.enqueue(attachments=[Attachment.ref(filename="a.pdf", storage_ref=f"file://{store}/a.pdf")])
    waits = []
    for _ in range(2):
        office.due_now()
        office.deliver(id_)
        row = office.row(id_)
        assert (row["status"], row["attempt_count"], row["error_code"]) == (
            "PENDING",
            0,
            "attachment_store_unavailable",
        )
        waits.append((row["due_at"] - datetime.now(UTC)).total_seconds())

    first, second = office.delivery.retry_policy.schedule_seconds
    assert waits[0] < 2 * first < second - 10 < waits[1]


def test_mail_from_a_domain_that_is_not_allowed_is_never_sent(office: Office) -> None:
    office.mail(sender_domains=SenderDomains(frozenset({"example.com", "xn--rnek-4qa.example"})))
    office.template("FOREIGN", body="x", manifest='sender = "ceo@bank.example"')
    refused = [office.enqueue(sender="ceo@bank.example"), office.enqueue(template="FOREIGN")]
    sent = [office.enqueue(), office.enqueue(sender="a@EXAMPLE.com"), office.enqueue(sender="a@örnek.example")]

    office.deliver(*refused, *sent)

    assert {(office.row(id_)["status"], office.row(id_)["error_code"]) for id_ in refused} == {
        ("FAILED", "sender_not_allowed")
    }
    assert [mail.id for mail in office.provider.sent] == sent
