"""Safeguards that keep a non-production deployment from emailing real people.

There are two layers. ``StagingRestrictions.redirect_recipients`` rewrites an email's recipients, and
``GuardedProvider`` wraps each provider to block disallowed recipients, however the email was built.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from email.utils import getaddresses
from typing import Final

from outbox_mail.errors import ConfigurationError
from outbox_mail.mail.addresses import Mailbox, MailboxError, parse_mailbox
from outbox_mail.mail.providers.base import (
    ComposedEmail,
    Deadline,
    Provider,
    RecipientOutcome,
    RecipientState,
    SendResult,
)
from outbox_mail.mail.providers.capability_check import send_to_remaining_recipients
lazy from outbox_mail.outbox.limits.rate_limits import is_domain
lazy from outbox_mail.settings import Settings

_MAX_LISTED: Final = 50
_RECIPIENT_HEADERS: Final = frozenset(
    {"to", "cc", "resent-to", "resent-cc"}
    | {"reply-to", "mail-reply-to", "mail-followup-to", "resent-reply-to"}
    | {"disposition-notification-to", "return-receipt-to", "read-receipt-to", "x-confirm-reading-to"}
    | {"return-path", "errors-to"}
)
"""The headers whose addresses may receive the email, a reply, a read receipt or a bounce."""


@dataclass(frozen=True, slots=True)
class StagingRestrictions:
    """The delivery restrictions of a non-production deployment."""

    redirect_to: Mailbox | None = None
    """The address that receives email in place of disallowed recipients."""
    allowed_domains: frozenset[str] = frozenset()
    """The ASCII recipient domains that receive email normally."""
    subject_prefix: str = ""
    dry_run: bool = False
    """Whether to process emails normally but skip handing them to the provider."""

    @property
    def rule(self) -> str:
        """A short summary of the restrictions, stored on every message that this deployment claims."""
        if self.dry_run:
            return "dry run, sent to nobody"
        domains = ", ".join(sorted(self.allowed_domains))
        if self.redirect_to and domains:
            return f"all but {domains} redirected to {self.redirect_to.envelope}"
        if self.redirect_to:
            return f"redirected to {self.redirect_to.envelope}"
        if domains:
            return f"sent to {domains} alone"
        return f"subject marked {self.subject_prefix}"

    def allows_recipient(self, address: str) -> bool:
        """Return whether this envelope address may receive email."""
        if self.redirect_to is None and not self.allowed_domains:
            return True
        if self.redirect_to is not None and address == self.redirect_to.envelope:
            return True
        return address.rpartition("@")[2].lower() in self.allowed_domains

    def allows_header(self, name: str, value: str) -> bool:
        """Return whether a header directs email only to addresses that may receive it."""
        return name.lower() not in _RECIPIENT_HEADERS or all(map(self.allows_recipient, list_header_addresses(value)))

    def prefix_subject(self, subject: str) -> str:
        """Return the subject with the configured staging prefix added."""
        return f"{self.subject_prefix} {subject}" if self.subject_prefix else subject

    def redirect_recipients(self, *intended: list[Mailbox]) -> tuple[list[list[Mailbox]], dict[str, str]]:
        """Replace the recipients that are not allowed with the redirect address, if one is configured.

        Takes the original to, cc and bcc lists. Returns the new lists and a dict of ``X-Outbox-*`` headers that
        record the original addresses.
        """
        if self.redirect_to is None or all(
            self.allows_recipient(mailbox.envelope) for field in intended for mailbox in field
        ):
            return list(intended), {}
        replacement = [self.redirect_to]
        recipients: list[list[Mailbox]] = []
        headers = {}
        for name, mailboxes in zip(("To", "Cc", "Bcc"), intended, strict=True):
            kept = [mailbox for mailbox in mailboxes if self.allows_recipient(mailbox.envelope)]
            if len(kept) < len(mailboxes):
                headers[f"X-Outbox-{name}"] = _format_addresses(mailboxes)
                kept, replacement = kept + replacement, []
            recipients.append(kept)
        return recipients, headers

    def redirect_replies(self, reply_to: list[Mailbox], sender: Mailbox) -> tuple[list[Mailbox], dict[str, str]]:
        """Return a Reply-To list that leads only to allowed addresses, and a header that records the original one.

        Without Reply-To, a reply goes to the From address, which may also be a customer's.
        """
        if all(self.allows_recipient(mailbox.envelope) for mailbox in reply_to or [sender]):
            return reply_to, {}
        kept = [mailbox for mailbox in reply_to if self.allows_recipient(mailbox.envelope)]
        if self.redirect_to is not None and not kept:
            kept = [self.redirect_to]
        return kept, {"X-Outbox-Reply-To": _format_addresses(reply_to)} if reply_to else {}


def list_header_addresses(value: str) -> list[str]:
    """Return the addresses in a header's value. One that cannot be parsed is an empty string."""
    value = value.replace("\r\n", "").strip()
    if value in {"", "<>"}:
        return []
    return [address for _, address in getaddresses([value])]


def _format_addresses(mailboxes: Sequence[Mailbox]) -> str:
    shown = ", ".join(mailbox.envelope for mailbox in mailboxes[:_MAX_LISTED])
    more = len(mailboxes) - _MAX_LISTED
    return f"{shown} and {more} more" if more > 0 else shown


class GuardedProvider:
    """A provider wrapper that sends only to allowed recipients, and sends nothing in a dry run."""

    def __init__(self, provider: Provider, staging: StagingRestrictions) -> None:
        self._provider, self._staging = provider, staging
        self.name, self.capabilities = provider.name, provider.capabilities
        self._refused = RecipientOutcome(
            RecipientState.REFUSED,
            "recipient_not_allowed",
            f"this deployment is not production: mail is {staging.rule}",
        )

    def send(self, mail: ComposedEmail, deadline: Deadline) -> SendResult:
        """Send the email to its allowed recipients, and report the others as refused (``recipient_not_allowed``)."""
        refused = {address: self._refused for address in mail.recipients if not self._staging.allows_recipient(address)}
        if self._staging.dry_run:
            return send_to_remaining_recipients(
                refused, mail, lambda others: SendResult.all_accepted(others.recipients)
            )
        return send_to_remaining_recipients(refused, mail, lambda others: self._provider.send(others, deadline))

    def close(self) -> None:
        """Close the wrapped provider."""
        self._provider.close()


def load_staging_restrictions(settings: Settings) -> StagingRestrictions | None:
    """Return the delivery restrictions for a staging environment, or None if no restrictions are configured.

    Raises ``ConfigurationError`` for an invalid address or domain, or for conflicting settings.
    """
    if not settings.has_staging_rule:
        return None

    if settings.dry_run and (settings.redirect_to or settings.allowed_domains):
        raise ConfigurationError(
            "OUTBOX_MAIL_DRY_RUN sends nothing, so it cannot be combined with OUTBOX_MAIL_REDIRECT_TO or "
            "OUTBOX_MAIL_ALLOWED_DOMAINS. Turn off the dry run, or unset both of those variables"
        )
    invalid = [domain for domain in settings.allowed_domains if not is_domain(domain)]
    if invalid:
        raise ConfigurationError(
            f"OUTBOX_MAIL_ALLOWED_DOMAINS: {invalid[0][:100]!r} is not a valid domain. Use lowercase, with punycode "
            "(xn--) for non-ASCII names"
        )
    try:
        redirect_to = parse_mailbox(settings.redirect_to) if settings.redirect_to else None
    except MailboxError as error:
        raise ConfigurationError(f"OUTBOX_MAIL_REDIRECT_TO: {error.problem}. {error.advice}") from None
    return StagingRestrictions(
        redirect_to=redirect_to,
        allowed_domains=frozenset(settings.allowed_domains),
        subject_prefix=settings.subject_prefix.strip(),
        dry_run=settings.dry_run,
    )
