"""What keeps a deployment that is not production from mailing real people.

Two locks: ``readers`` writes another address on a mail; ``Guarded`` stands before each provider and lets nobody pass
who is not allowed, whatever made the mail.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from outbox_mail.errors import ConfigurationError
from outbox_mail.mail.addresses import Mailbox, MailboxError, parse_mailbox
from outbox_mail.mail.providers.base import Composed, Deadline, Provider, RecipientOutcome, SendResult, State
from outbox_mail.mail.providers.capability_check import send_to_others

if TYPE_CHECKING:
    from outbox_mail.settings import Settings

_SHOWN: Final = 50


@dataclass(frozen=True, slots=True)
class Staging:
    """The rules of a deployment that is not production."""

    redirect_to: Mailbox | None = None
    """Who gets the mail of everybody that may get none."""
    allowed_domains: frozenset[str] = frozenset()
    """Recipient domains, in ASCII, whose mail goes out as it is."""
    subject_prefix: str = ""
    dry_run: bool = False
    """Everything is done but the last step: no provider is asked."""

    @property
    def rule(self) -> str:
        """All of it in a few words, which every message that is claimed here keeps."""
        if self.dry_run:
            return "dry run, sent to nobody"
        domains = ", ".join(sorted(self.allowed_domains))
        if self.redirect_to:
            return f"{f'all but {domains} ' if domains else ''}redirected to {self.redirect_to.envelope}"
        return f"sent to {domains} alone" if domains else f"subject marked {self.subject_prefix}"

    def allows(self, address: str) -> bool:
        """Whether this envelope address may get mail."""
        if self.redirect_to is None and not self.allowed_domains:
            return True
        if self.redirect_to is not None and address == self.redirect_to.envelope:
            return True
        return address.rpartition("@")[2].lower() in self.allowed_domains

    def subject(self, subject: str) -> str:
        """With the prefix."""
        return f"{self.subject_prefix} {subject}" if self.subject_prefix else subject

    def readers(self, *meant: list[Mailbox]) -> tuple[list[list[Mailbox]], dict[str, str]]:
        """Who gets a mail whose to, cc and bcc are ``meant``, and header fields that name these where they are others.

        Those who may get mail keep their place; the address for all others stands where the first of them stood.
        Without such an address everybody stays, and ``Guarded`` refuses them one by one.
        """
        if self.redirect_to is None or all(self.allows(mailbox.envelope) for field in meant for mailbox in field):
            return list(meant), {}
        instead = [self.redirect_to]
        readers: list[list[Mailbox]] = []
        told = {}
        for name, mailboxes in zip(("To", "Cc", "Bcc"), meant, strict=True):
            kept = [mailbox for mailbox in mailboxes if self.allows(mailbox.envelope)]
            if len(kept) < len(mailboxes):
                told[f"X-Outbox-{name}"] = _listed(mailboxes)
                kept, instead = kept + instead, []
            readers.append(kept)
        return readers, told


def _listed(mailboxes: Sequence[Mailbox]) -> str:
    shown = ", ".join(mailbox.envelope for mailbox in mailboxes[:_SHOWN])
    more = len(mailboxes) - _SHOWN
    return f"{shown} and {more} more" if more > 0 else shown


class Guarded:
    """A provider that serves only those whom the rules allow, and nobody in a dry run."""

    def __init__(self, provider: Provider, staging: Staging) -> None:
        self._provider, self._staging = provider, staging
        self.name, self.capabilities = provider.name, provider.capabilities
        self._refused = RecipientOutcome(
            State.REFUSED, "recipient_not_allowed", f"this deployment is not production: mail is {staging.rule}"
        )

    def send(self, mail: Composed, deadline: Deadline) -> SendResult:
        """As the provider's own; who may get no mail is refused for good, coded ``recipient_not_allowed``."""
        refused = {address: self._refused for address in mail.recipients if not self._staging.allows(address)}
        if self._staging.dry_run:
            return send_to_others(refused, mail, lambda others: SendResult.all_accepted(others.recipients))
        return send_to_others(refused, mail, lambda others: self._provider.send(others, deadline))

    def close(self) -> None:
        """As the provider's own."""
        self._provider.close()


def staging_of(settings: Settings) -> Staging | None:
    """The rules that the settings make; None in production, where there are none.

    Raises ``ConfigurationError`` for an address or domain that is none, and for rules that contradict each other.
    """
    if not (settings.redirect_to or settings.allowed_domains or settings.subject_prefix or settings.dry_run):
        return None
    # With it comes pydantic, a compiled package, which composing a mail does not need.
    from outbox_mail.outbox.deliver.rate_limits import is_domain  # noqa: PLC0415

    if settings.dry_run and (settings.redirect_to or settings.allowed_domains):
        raise ConfigurationError(
            "OUTBOX_MAIL_DRY_RUN sends to nobody, and OUTBOX_MAIL_REDIRECT_TO or OUTBOX_MAIL_ALLOWED_DOMAINS says who "
            "gets mail. Take out the one or the other"
        )
    if wrong := [domain for domain in settings.allowed_domains if not is_domain(domain)]:
        raise ConfigurationError(
            f"OUTBOX_MAIL_ALLOWED_DOMAINS: {wrong[0][:100]!r} is no domain. Write it in lower case, with xn-- for "
            "other letters"
        )
    try:
        redirect_to = parse_mailbox(settings.redirect_to) if settings.redirect_to else None
    except MailboxError as error:
        raise ConfigurationError(f"OUTBOX_MAIL_REDIRECT_TO: {error.problem}. {error.advice}") from None
    return Staging(redirect_to, frozenset(settings.allowed_domains), settings.subject_prefix.strip(), settings.dry_run)
