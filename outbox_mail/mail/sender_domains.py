"""The optional allowlist of From domains, enforced by both workers and producers."""

from dataclasses import dataclass
from functools import lru_cache
from typing import Final

from outbox_mail.config.django_settings import read_variable
from outbox_mail.config.environment import clean_environment_value
from outbox_mail.errors import ComposeError

SETTING: Final = "OUTBOX_MAIL_SENDER_DOMAINS"


@dataclass(frozen=True, slots=True)
class SenderDomains:
    """The domains that are allowed in the From address of an email, in ASCII form."""

    allowed: frozenset[str]

    def is_allowed(self, address: str) -> bool:
        """Return whether email may be sent from this envelope address."""
        return address.rpartition("@")[2] in self.allowed

    def check_sender_allowed(self, address: str) -> None:
        """Raise a permanent ``ComposeError`` (``sender_not_allowed``) if the sender's domain is not allowed."""
        if not self.is_allowed(address):
            raise ComposeError(
                "sender_not_allowed",
                f"sender: {SETTING} does not include {address.rpartition('@')[2]}. Add the domain to that "
                "setting, or change the sender of the message or its template. Then requeue the message",
            )


def get_producer_sender_domains() -> SenderDomains | None:
    """Return the allowed From domains from ``OUTBOX_MAIL_SENDER_DOMAINS``, or None if the variable is not set."""
    value = read_variable(SETTING)
    if not value:
        return None
    return _parse_domains(value)


@lru_cache(maxsize=8)
def _parse_domains(value: str) -> SenderDomains | None:
    domains = frozenset(domain.strip().lower() for domain in clean_environment_value(value).split(",")) - {""}
    return SenderDomains(domains) if domains else None
