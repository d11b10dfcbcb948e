"""Counts the recipients that a partly sent email reached and missed."""

from collections.abc import Mapping
from typing import Any

from outbox_mail.mail.addresses import MailboxError, parse_mailbox
from outbox_mail.outbox.records import PartialDelivery


def describe_partial_delivery(row: Mapping[str, Any]) -> PartialDelivery:
    """Describe a partly sent email, given its ``to``, ``cc``, ``bcc`` and ``outcomes`` columns."""
    to, cc, bcc = ({_normalize(each) for each in row[name] or () if each} for name in ("to", "cc", "bcc"))
    outcomes = row["outcomes"] or {}
    accepted = {_normalize(address) for address, each in outcomes.items() if each.get("state") == "accepted"}
    # A lost connection leaves the remaining recipients without an outcome.
    missed = (to | cc | bcc) - accepted
    if not accepted or not missed:
        # A provider such as SparkPost may report a refusal without naming the recipient.
        return PartialDelivery({"accepted_count": None, "missed_count": None, "reached_to": None}, keeps_content=True)
    reached_to = not to.isdisjoint(accepted)
    data = {"accepted_count": len(accepted), "missed_count": len(missed), "reached_to": reached_to}
    return PartialDelivery(data, keeps_content=not reached_to)


def _normalize(mailbox: str) -> str:
    try:
        return parse_mailbox(mailbox).envelope.lower()
    except MailboxError:
        return mailbox.lower()
