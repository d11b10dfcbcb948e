"""Who mail may be from, who it is from where neither row nor template says, and what signs it."""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_mail.errors import ConfigurationError
from outbox_mail.mail.addresses import Mailbox, parse_mailbox
from outbox_mail.mail.compose.dkim import Dkim
from outbox_mail.mail.compose.dkim_keys import dkim_keys
from outbox_mail.mail.sender_domains import SenderDomains

if TYPE_CHECKING:
    from outbox_mail.settings import Settings


def sender_domains_of(settings: Settings) -> SenderDomains | None:
    """What the settings allow; None: any domain.

    Raises ``ConfigurationError`` for a domain that is none, and when the default sender's is not among them.
    """
    if not settings.sender_domains:
        return None
    # With it comes pydantic, a compiled package, which composing a mail does not need.
    from outbox_mail.outbox.deliver.rate_limits import is_domain  # noqa: PLC0415

    named = frozenset(domain.lower() for domain in settings.sender_domains)
    if wrong := sorted(domain for domain in named if not is_domain(domain)):
        raise ConfigurationError(
            f"OUTBOX_MAIL_SENDER_DOMAINS: {wrong[0][:100]!r} is no domain. Write it as shop.example, with xn-- for "
            "letters outside ASCII"
        )
    domains = SenderDomains(named)
    if not domains.allow(sender_of(settings).envelope):
        raise ConfigurationError(
            "OUTBOX_MAIL_SENDER_DOMAINS does not name the domain of OUTBOX_MAIL_DEFAULT_SENDER. Add it, or change the "
            "sender"
        )
    return domains


def sender_of(settings: Settings) -> Mailbox:
    """The default sender. Raises ``ConfigurationError`` when it is no mailbox."""
    try:
        return parse_mailbox(settings.default_sender)
    except ValueError as error:
        raise ConfigurationError(
            f"OUTBOX_MAIL_DEFAULT_SENDER: {error}. Write it as 'Name <local@example.com>'."
        ) from None


def dkim_of(settings: Settings) -> Dkim | None:
    """The DKIM keys, read from their files; None where there are none and mail may go unsigned.

    Raises ``ConfigurationError`` for a key that can't be read, and when all mail of the default sender would be refused
    for want of one.
    """
    keys = dkim_keys(settings.dkim_keys.get_secret_value())
    if settings.dkim_without_key != "refuse":
        return Dkim(keys) if keys else None
    dkim = Dkim(keys, refuse_others=True)
    if not dkim.keys_for(sender_of(settings).ascii_domain):
        raise ConfigurationError(
            "OUTBOX_MAIL_DKIM_WITHOUT_KEY is refuse, and no key of OUTBOX_MAIL_DKIM_KEYS is for the domain of "
            "OUTBOX_MAIL_DEFAULT_SENDER. Add one, or set it to send."
        )
    return dkim
