"""Of several recipients some may be refused: for good, for now, or since the provider can't carry them."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from outbox_mail.errors import Reach
from outbox_mail.mail.providers.base import Capabilities, RecipientOutcome, State

Office = Any
REFUSED = RecipientOutcome(State.REFUSED, "550", "5.1.1 no such user")
DEFERRED = RecipientOutcome(State.DEFERRED, "451", "4.7.1 greylisted")


def test_a_refused_recipient_is_recorded_and_the_rest_is_sent(office: Office) -> None:
    id_ = office.enqueue(to=["a@example.com", "b@example.com"])
    office.provider.answer("b@example.com", REFUSED)

    office.deliver(id_)

    row = office.row(id_)
    assert (row["status"], row["error_code"]) == ("SENT", "some_recipients_refused")
    assert row["outcomes"]["a@example.com"]["state"] == "accepted"
    assert row["outcomes"]["b@example.com"] == {"state": "refused", "code": "550", "text": "5.1.1 no such user"}
    assert "no such user" in row["error_message"]


def test_what_a_provider_says_of_recipients_without_naming_them_is_kept(
    office: Office, monkeypatch: pytest.MonkeyPatch
) -> None:
    id_ = office.enqueue(to=["a@example.com", "b@example.com"])
    send = office.provider.send
    monkeypatch.setattr(
        office.provider, "send", lambda mail, deadline: replace(send(mail, deadline), remark="1 of 2 was rejected")
    )

    office.deliver(id_)

    row = office.row(id_)
    assert (row["status"], row["error_code"]) == ("SENT", "some_recipients_refused")
    assert row["error_message"] == "1 of 2 was rejected"


def test_only_those_refused_for_now_are_tried_again(office: Office) -> None:
    id_ = office.enqueue(to=["a@example.com", "b@example.com", "c@example.com"])
    office.provider.answer("b@example.com", REFUSED)
    office.provider.answer("c@example.com", DEFERRED)
    office.deliver(id_)
    assert office.row(id_)["status"] == "PENDING"
    office.due_now()
    office.provider.answer("c@example.com", RecipientOutcome(State.ACCEPTED))

    office.deliver(id_)

    assert [list(mail.recipients) for mail in office.provider.sent][1:] == [["c@example.com"]]
    row = office.row(id_)
    states = {address: outcome["state"] for address, outcome in row["outcomes"].items()}
    assert states == {"a@example.com": "accepted", "b@example.com": "refused", "c@example.com": "accepted"}
    assert (row["status"], row["error_code"]) == ("SENT", "some_recipients_refused")
    assert office.provider.sent[1].data == office.provider.sent[0].data


def test_a_recipient_refused_for_now_until_the_ceiling_is_given_up(office: Office) -> None:
    id_ = office.enqueue(to=["a@example.com", "c@example.com"])
    office.provider.answer("c@example.com", DEFERRED)
    for _ in range(3):
        office.deliver(id_)
        office.due_now()

    row = office.row(id_)
    assert (row["status"], row["error_code"]) == ("SENT", "some_recipients_refused")
    assert row["outcomes"]["c@example.com"]["state"] == "refused"
    assert sum("a@example.com" in mail.recipients for mail in office.provider.sent) == 1


def test_a_message_whose_recipients_are_all_refused_ends_failed_with_the_reason(office: Office) -> None:
    id_ = office.enqueue()
    office.provider.answer("ayse@example.com", REFUSED)

    office.deliver(id_)

    row = office.row(id_)
    assert (row["status"], row["error_code"]) == ("FAILED", "recipients_refused")
    assert "550 5.1.1 no such user" in row["error_message"]


def test_an_address_that_the_provider_can_not_carry_is_refused_alone(office: Office) -> None:
    office.provider.capabilities = Capabilities(utf8_addresses=False)
    id_ = office.enqueue(to=["a@example.com", "ayşe@example.com"])
    office.deliver(id_)

    row = office.row(id_)
    assert row["status"] == "SENT"
    assert {address: item["state"] for address, item in row["outcomes"].items()} == {
        "a@example.com": "accepted",
        "ayşe@example.com": "refused",
    }
    [mail] = office.provider.sent
    assert mail.recipients == ("a@example.com",)


def test_what_the_provider_can_not_carry_fails_at_once_and_is_named(office: Office) -> None:
    office.provider.capabilities = Capabilities(max_recipients=1)
    id_ = office.enqueue(to=["a@example.com", "b@example.com"])
    office.deliver(id_)

    row = office.row(id_)
    assert (row["status"], row["error_code"], office.provider.sent) == ("FAILED", "too_many_recipients", [])
    assert row["error_message"] == (
        "to, cc, bcc: the email has 2 recipients, but memory allows at most 1. Use several messages or another provider"
    )


def test_the_only_mail_of_a_quiet_service_is_given_up_when_its_reader_is_at_fault(office: Office) -> None:
    id_ = office.enqueue()
    office.provider.answer("ayse@example.com", RecipientOutcome(State.DEFERRED, "452", "4.2.2 mailbox full"))
    for _ in range(3):
        office.deliver(id_)
        office.due_now()

    assert (office.row(id_)["status"], office.row(id_)["attempt_count"]) == ("FAILED", 3)


def test_the_only_mail_of_a_quiet_service_waits_when_anybody_may_be_at_fault(office: Office) -> None:
    id_ = office.enqueue()
    office.provider.answer("ayse@example.com", replace(DEFERRED, reach=Reach.PERHAPS_ALL))
    for _ in range(4):
        office.deliver(id_)
        office.due_now()

    assert office.row(id_)["status"] == "PENDING"
