"""Refunds and failure histories under races, operator actions and malformed rows."""

import pytest

from outbox_mail.errors import ErrorClass, ProviderError, Reach
from outbox_mail.operations.messages.actions import DISCARD, apply_action
from outbox_mail.outbox.deliver.recorder import OutcomeRecorder


def reject(office, id_, error_class=ErrorClass.PERMANENT):
    office.provider.fail_next(ProviderError("rejected", "no", error_class=error_class, reach=Reach.PERHAPS_ALL))
    office.deliver(id_)


@pytest.mark.parametrize(("error_class", "write"), [(ErrorClass.PERMANENT, "fail"), (ErrorClass.TRANSIENT, "retry")])
def test_a_refund_that_arrives_before_the_failure_is_stored_applies(office, monkeypatch, error_class, write):
    first, *others = (office.enqueue(to=f"customer{number}@example.com") for number in range(3))
    store = getattr(OutcomeRecorder, write)

    def store_late(ledger, message, *arguments):
        if message.id == first:
            for other in others:
                reject(office, other, error_class)
        store(ledger, message, *arguments)

    monkeypatch.setattr(OutcomeRecorder, write, store_late)
    reject(office, first, error_class)

    rows = map(office.row, (first, *others))
    assert {(row["status"], row["claims"], row["attempt_count"]) for row in rows} == {("PENDING", 1, 0)}


def test_a_discarded_email_is_not_refunded(office):
    discarded, other = office.enqueue(), office.enqueue(to="ada@example.com")
    reject(office, discarded)
    apply_action(office.connection, DISCARD, discarded, by="ayse", reason="obsolete")

    reject(office, other)

    assert [office.row(id_)["status"] for id_ in (discarded, other)] == ["FAILED", "PENDING"]


MALFORMED = {
    "null": "null",
    "array": "[1]",
    "string": '"memory"',
    "scalar entry": '{"memory": 7}',
    "wrong types": '{"memory": [1, "x", {}, null, [], true]}',
    "huge time": '{"memory": ["a", 1e400, 1e400, 1, 0, 0]}',
}


@pytest.fixture(params=MALFORMED.values(), ids=MALFORMED.keys())
def malformed(office, request):
    id_ = office.enqueue()
    office.connection.execute("UPDATE email_messages SET failure_history = %s::jsonb", [request.param])
    return id_


def test_a_malformed_history_is_replaced(office, malformed):
    reject(office, office.enqueue(to="ada@example.com"))
    reject(office, malformed)
    office.others_pass()
    reject(office, office.enqueue(to="grace@example.com"))

    reject(office, malformed)

    assert (office.row(malformed)["status"], office.row(malformed)["error_code"]) == ("FAILED", "rejected")


def test_an_email_with_a_malformed_history_can_be_the_probe(office, malformed):
    office.provider.fail_next(ProviderError("smtp_connect_failed", "refused", error_class=ErrorClass.TRANSIENT))
    office.deliver(office.enqueue(), malformed)
    office.connection.execute("UPDATE outbox_holds SET probe_at = now()")

    office.work()
    office.work()

    assert office.row(malformed)["status"] == "SENT"
