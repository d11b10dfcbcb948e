"""In a deployment that is not production each message says by which rules it went."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from outbox_mail.errors import ProviderError
from outbox_mail.mail.addresses import parse_mailbox
from outbox_mail.mail.staging_safeguards import GuardedProvider, Staging

Office = Any


def under(office: Office, staging: Staging | None) -> None:
    """Deliver by these rules from now on."""
    provider = GuardedProvider(office.provider, staging) if staging else office.provider
    dispatch = replace(office.delivery.dispatch, providers={"memory": provider})
    office.delivery = replace(office.delivery, dispatch=dispatch, staging=staging and staging.rule)
    office.mail(staging=staging)


def test_a_redirected_message_keeps_its_recipients_and_names_the_rule(office: Office) -> None:
    under(office, Staging(redirect_to=parse_mailbox("qa@example.org")))
    first, second = office.enqueue(to="ayse@gmail.com"), office.enqueue(to="ali@gmail.com", bcc="can@gmail.com")

    office.deliver(first, second)

    assert [mail.recipients for mail in office.provider.sent] == [("qa@example.org",)] * 2
    for id_, to in ((first, "ayse@gmail.com"), (second, "ali@gmail.com")):
        row = office.row(id_)
        assert (row["status"], row["to"], row["staging"]) == ("SENT", [to], "redirected to qa@example.org")


def test_whom_nobody_may_mail_from_here_ends_the_message_with_the_reason(office: Office) -> None:
    under(office, Staging(allowed_domains=frozenset({"example.com"})))
    refused, partly = office.enqueue(to="ayse@gmail.com"), office.enqueue(to="a@example.com", cc="b@gmail.com")

    office.deliver(refused, partly)

    assert [mail.recipients for mail in office.provider.sent] == [("a@example.com",)]
    assert (office.row(refused)["status"], office.row(refused)["error_code"]) == ("FAILED", "recipients_refused")
    assert "recipient_not_allowed this deployment is not production" in office.row(refused)["error_message"]
    assert (office.row(partly)["status"], office.row(partly)["error_code"]) == ("SENT", "some_recipients_refused")


def test_the_rule_of_the_last_claim_counts_and_production_has_none(office: Office) -> None:
    under(office, Staging(dry_run=True))
    office.provider.fail_next(ProviderError("smtp_550", "never asked"))
    dry, again = office.enqueue(), office.enqueue()
    office.deliver(dry)
    assert (office.row(dry)["status"], office.row(dry)["staging"]) == ("SENT", "dry run, sent to nobody")
    assert office.provider.sent == []

    under(office, None)
    office.deliver(again)
    assert (office.row(again)["status"], office.row(again)["staging"]) == ("FAILED", None)
