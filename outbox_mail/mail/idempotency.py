"""When a request for a mail is the one that had its idempotency key first."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Final

from outbox_mail.mail.addresses.mailbox import MailboxError
from outbox_mail.mail.addresses.parse import parse_mailbox
from outbox_mail.outbox.write.table_spec import Identity

_SHOWN: Final = 3


def _difference(earlier: Sequence[Any], asked: Sequence[Any]) -> str | None:
    """Whether somebody would be left without a mail that the second request asks for.

    Names, capitals, order, and who gets the mail as a copy may differ, and the second may name fewer.
    """
    if earlier[0] != asked[0]:
        return "template"
    return None if _addresses(asked) <= _addresses(earlier) else "recipient"


def _addresses(message: Sequence[Any]) -> set[str]:
    return {_address(text) for field in message[1:] for text in field if text}


def _address(text: str) -> str:
    try:
        return parse_mailbox(text).envelope.lower()
    except MailboxError:
        return text.lower()  # written by SQL alone, which nobody checks


def _words(message: Sequence[Any]) -> str:
    return f"{message[0]} to {_hidden(_addresses(message))}"


def _hidden(addresses: Iterable[str]) -> str:
    """Enough to recognise them by; errors end up in logs, where no address may stand."""
    listed = [f"***@{address.rpartition('@')[2]}" for address in sorted(addresses)]
    more = f" and {len(listed) - _SHOWN} more" if len(listed) > _SHOWN else ""
    return ", ".join(listed[:_SHOWN]) + more


MAIL_IDENTITY: Final = Identity(
    ("template", "to", "cc", "bcc"), difference=_difference, words=_words, listed="messages"
)
