"""Each email check of the soak test detects its violation, and accepts correct behaviour."""

from typing import Any
from uuid import UUID

import pytest

from outbox_mail.constants import APPLICATION_CANCEL_CODE
from outbox_mail.testing.sink import AcceptedEmail
from tests.support.soak.email_checks import MAX_REJECTIONS, EmailRow, check_emails
from tests.support.soak.email_producer import EnqueuedEmails
from tests.support.soak.report import Injection, Report

ONE, TWO = UUID(int=1), UUID(int=2)
SENT, PENDING = EmailRow("SENT", None), EmailRow("PENDING", None)


def accepted(*ids: UUID) -> dict[str, list[AcceptedEmail]]:
    """Return a log in which the SMTP server accepted these emails in order."""
    return {
        "smtp": [AcceptedEmail(f"<{id_.hex}@outbox.localdomain>", "", ("ada@example.com",), 0.0, b"") for id_ in ids]
    }


def failed(code: str) -> EmailRow:
    """Return a FAILED row."""
    return EmailRow("FAILED", code)


@pytest.mark.parametrize(
    ("kind", "row", "emails", "expected"),
    [
        ("plain", SENT, [ONE], {}),
        ("plain", None, [], {"lost": 1}),
        ("plain", PENDING, [], {"lost": 1}),
        ("plain", EmailRow("SENDING", None), [ONE], {"lost": 1, "sent_but_unrecorded": 1}),
        ("plain", failed("recipients_refused"), [], {"lost": 1}),
        ("plain", SENT, [], {"recorded_but_unsent": 1}),
        ("plain", SENT, [ONE, ONE], {"copies_without_need": 1}),
        ("plain", EmailRow("SENT", None, unknown=1), [ONE, ONE], {}),
        ("plain", EmailRow("SENT", None, unknown=1), [ONE, ONE, ONE], {"copies_without_need": 1}),
        ("refused", failed("recipients_refused"), [], {}),
        ("refused", failed("poison"), [], {"lost": 1, "healthy_marked_poison": 1}),
        ("plain", failed("poison"), [], {"lost": 1, "healthy_marked_poison": 1}),
        ("poison", failed("poison"), [], {}),
        ("poison", PENDING, [], {"lost": 1, "poison_not_detected": 1}),
        ("poison", SENT, [ONE], {"lost": 1, "poison_not_detected": 1}),
        ("unknown_user", failed("recipients_refused"), [], {}),
        ("unknown_user", SENT, [ONE], {"lost": 1}),
        ("bad_domain", PENDING, [], {"lost": 1}),
        ("unrecognised_rejection", EmailRow("FAILED", "recipients_refused", rejections=MAX_REJECTIONS), [], {}),
        (
            "unrecognised_rejection",
            EmailRow("FAILED", "recipients_refused", rejections=MAX_REJECTIONS + 1),
            [],
            {"retried_too_often": 1},
        ),
        ("at_most_once", SENT, [ONE], {}),
        ("refused", SENT, [ONE], {"lost": 1}),
        ("broken", failed("parameter_missing"), [], {}),
        ("at_most_once", failed("outcome_unknown"), [ONE], {}),
        ("at_most_once", EmailRow("SENT", None, unknown=1), [ONE, ONE], {"copies_of_at_most_once": 1}),
    ],
)
def test_final_state_must_match_the_kind_of_email(
    kind: str, row: EmailRow | None, emails: list[UUID], expected: dict[str, int]
) -> None:
    found = check_emails(EnqueuedEmails(committed={ONE: kind}), {ONE: row} if row else {}, accepted(*emails))

    assert found.find_violations() == expected


def test_rolled_back_email_must_not_be_sent() -> None:
    assert check_emails(EnqueuedEmails(rolled_back={ONE}), {}, accepted(ONE)).find_violations() == {
        "rolled_back_but_mailed": 1
    }


CANCELLED = failed(APPLICATION_CANCEL_CODE)
IN_DOUBT = {"cancelled": {ONE}, "stopped": {ONE}, "cancellations_in_doubt": {ONE}}


@pytest.mark.parametrize(
    ("reported", "row", "emails", "expected"),
    [
        ({"cancelled": {ONE}, "stopped": {ONE}}, CANCELLED, [], {}),
        ({"cancelled": {ONE}, "stopped": {ONE}}, SENT, [ONE], {"cancelled_but_mailed": 1}),
        ({}, CANCELLED, [], {"lost": 1}),
        ({"stopped": {ONE}}, SENT, [ONE], {}),
        ({"stopped": {ONE}}, EmailRow("FAILED", APPLICATION_CANCEL_CODE, unknown=1), [ONE], {}),
        ({"stopped": {ONE}}, CANCELLED, [ONE], {"sent_but_unrecorded": 1}),
        (IN_DOUBT, SENT, [ONE], {}),
        (IN_DOUBT, CANCELLED, [ONE], {"cancelled_but_mailed": 1, "sent_but_unrecorded": 1}),
    ],
)
def test_cancellation_must_agree_with_what_arrived(
    reported: dict[str, Any], row: EmailRow, emails: list[UUID], expected: dict[str, int]
) -> None:
    enqueued = EnqueuedEmails(committed={ONE: "reminder"}, **reported)

    assert check_emails(enqueued, {ONE: row}, accepted(*emails)).find_violations() == expected


def test_table_resolves_an_in_doubt_commit() -> None:
    enqueued = EnqueuedEmails(in_doubt={ONE: "plain", TWO: "plain"})

    assert check_emails(enqueued, {ONE: SENT}, accepted(ONE)).find_violations() == {}
    assert check_emails(enqueued, {ONE: PENDING}, {}).find_violations() == {"lost": 1}


def test_each_recipient_gets_one_copy_across_smtp_transactions() -> None:
    enqueued = EnqueuedEmails(committed={ONE: "several"}, recipients={ONE: frozenset({"ada", "bob"})})

    def find_violations(*parts: tuple[str, ...]) -> dict[str, int]:
        emails = [AcceptedEmail(f"<{ONE.hex}@x>", "", part, 0.0, b"") for part in parts]
        return check_emails(enqueued, {ONE: SENT}, {"smtp": emails}).find_violations()

    assert find_violations(("ada", "bob")) == find_violations(("ada",), ("bob",)) == {}
    assert find_violations(("ada",)) == {"readers_without_mail": 1}
    assert find_violations(("ada",), ("bob", "ada")) == {"copies_without_need": 1}


def test_ordering_ignores_duplicates() -> None:
    enqueued = EnqueuedEmails(committed={ONE: "ordered", TWO: "ordered"}, ordered={"key": [ONE, TWO]})
    rows = {ONE: EmailRow("SENT", None, unknown=1), TWO: SENT}

    assert check_emails(enqueued, rows, accepted(ONE, TWO, ONE)).find_violations() == {}
    assert check_emails(enqueued, rows, accepted(TWO, ONE)).find_violations() == {"wrong_order": 1}


def test_report_with_a_violation_is_not_ok() -> None:
    injection = Injection("relay killed", 1.0, 2.0, duplicates=0, max_duplicates=0, attempts=0, attempts_allowed=False)
    summary = check_emails(EnqueuedEmails(committed={ONE: "plain"}), {ONE: PENDING}, {})

    assert Report(7, 1.0, [injection], summary).as_json()["ok"] is True
    assert Report(7, 1.0, [injection], summary, ["lost: 1"]).as_json()["ok"] is False


def test_email_must_use_the_expected_provider() -> None:
    enqueued = EnqueuedEmails(committed={ONE: "rerouted"}, providers={ONE: "api"})

    assert check_emails(enqueued, {ONE: SENT}, {"api": accepted(ONE)["smtp"]}).find_violations() == {}
    assert check_emails(enqueued, {ONE: SENT}, accepted(ONE)).find_violations() == {"wrong_provider": 1}


def test_failover_must_not_deliver_through_both_providers() -> None:
    enqueued = EnqueuedEmails(committed={ONE: "smtp_first"})
    both = dict.fromkeys(("smtp", "api"), accepted(ONE)["smtp"])

    assert check_emails(enqueued, {ONE: SENT}, both).find_violations() == {"copies_without_need": 1}
