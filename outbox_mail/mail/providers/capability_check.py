"""The one way to a provider: what it can't carry is refused before it is asked, with the field and the limit named."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace

from outbox_mail.errors import ProviderError
from outbox_mail.mail.providers.base import (
    Capabilities,
    Composed,
    Deadline,
    Provider,
    RecipientOutcome,
    SendResult,
    State,
)
from outbox_mail.mail.providers.parts import Parts


def hand_over(provider: Provider, mail: Composed, deadline: Deadline) -> SendResult:
    """Send ``mail`` by ``provider`` and return each recipient's outcome.

    Where the provider can't carry a recipient's address, that one is refused alone and the others are served.

    Raises ``ProviderError``: permanent where the provider can't carry the mail (``too_many_recipients``,
    ``message_too_large``, ``smtputf8_not_supported``), or whatever ``provider.send`` raises.
    """

    def send(others: Composed) -> SendResult:
        _require_limits(provider, others)
        return provider.send(others, deadline)

    result = send_to_others(_refused(provider, mail), mail, send)
    if not result.cut_short and {outcome.code for outcome in result.outcomes.values()} == {"smtputf8_not_supported"}:
        # Unlike refused recipients, an error lets another provider carry the email.
        raise ProviderError(
            "smtputf8_not_supported",
            f"to, cc, bcc: every remaining recipient has non-ASCII characters before the @, which {provider.name} "
            "does not support. Use other addresses or another provider",
        )
    return result


def reaches_all_recipients(provider: Provider, mail: Composed) -> bool:
    """Return whether the provider supports every recipient address of the email."""
    return provider.capabilities.utf8_addresses or all(address.isascii() for address in mail.recipients)


def send_to_others(
    refused: Mapping[str, RecipientOutcome], mail: Composed, send: Callable[[Composed], SendResult]
) -> SendResult:
    """``send`` the mail to those of its recipients who are not ``refused``, if there are any; the outcome of all."""
    if not refused:
        return send(mail)
    served = tuple(address for address in mail.recipients if address not in refused)
    if not served:
        return SendResult(refused)
    result = send(replace(mail, recipients=served))
    return replace(result, outcomes={**result.outcomes, **refused})


def _refused(provider: Provider, mail: Composed) -> Mapping[str, RecipientOutcome]:
    if provider.capabilities.utf8_addresses:
        return {}
    if mail.needs_smtputf8 or not mail.envelope_sender.isascii():
        raise ProviderError(
            "smtputf8_not_supported",
            "sender, reply_to or all recipients have letters outside ASCII before their @, and "
            f"{provider.name} carries no such addresses. Use other addresses, or another provider",
        )
    outcome = RecipientOutcome(
        State.REFUSED,
        "smtputf8_not_supported",
        f"letters outside ASCII before the @, and {provider.name} carries no such addresses",
    )
    return {address: outcome for address in mail.recipients if not address.isascii()}


def _require_limits(provider: Provider, mail: Composed) -> None:
    can = provider.capabilities
    if can.max_recipients is not None and len(mail.recipients) > can.max_recipients:
        raise ProviderError(
            "too_many_recipients",
            f"to, cc, bcc: there are {len(mail.recipients)} recipients, and {provider.name} takes "
            f"{can.max_recipients} in one mail. Use several messages, or another provider",
        )
    if can.max_bytes is not None and len(mail.data) > can.max_bytes:
        raise ProviderError(
            "message_too_large",
            f"attachments: the mail has {len(mail.data)} bytes, and {provider.name} takes {can.max_bytes}. "
            "Send less, or a link",
        )


def require_carriable(name: str, can: Capabilities, parts: Parts) -> None:
    """Raise a permanent ``ProviderError`` (``not_supported``) for a part that the provider ``name`` can't carry.

    For providers that write the mail anew from its parts.
    """
    if not can.attachments and parts.files:
        raise unsupported(name, "attachments", "attachments")
    if not can.inline_images and any(file.content_id for file in parts.files):
        raise unsupported(name, "attachments[].content_id", "images that the HTML shows by cid:")
    if not can.hidden_only and not (parts.to or parts.cc):
        raise unsupported(name, "to", "mails to bcc alone; name one recipient in to")
    for field, _ in parts.headers:
        if not can.headers or field.lower() in can.refused_headers:
            raise unsupported(name, f"headers[{field!r}]", "this header field")


def unsupported(name: str, field: str, what: str) -> ProviderError:
    """The permanent error for ``what`` stands in ``field`` of the message and the provider ``name`` can't carry."""
    return ProviderError(
        "not_supported", f"{field}: {name} does not carry {what}. Leave it out, or use another provider"
    )
