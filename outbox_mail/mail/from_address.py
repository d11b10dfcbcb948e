"""Load the default From address, the allowed From domains, the Message-ID domain and the DKIM keys."""

from typing import Final
lazy from collections.abc import Iterable

from outbox_mail.errors import ConfigurationError, TemplateError
from outbox_mail.mail.addresses import Mailbox, parse_mailbox
from outbox_mail.mail.compose.composer import PLACEHOLDER_MESSAGE_ID_DOMAIN
from outbox_mail.mail.compose.dkim import DkimKeyRing
from outbox_mail.mail.compose.dkim_keys import load_dkim_keys
from outbox_mail.mail.sender_domains import SenderDomains
lazy from outbox_mail.mail.providers.base import ProviderCapabilities
lazy from outbox_mail.mail.templates import Templates
lazy from outbox_mail.outbox.limits.rate_limits import is_domain
lazy from outbox_mail.settings import Settings

_LOCAL_PROVIDERS: Final = frozenset({"console", "folder", "memory"})


def load_sender_domains(settings: Settings) -> SenderDomains | None:
    """Return the allowed From domains, or None if any domain is allowed.

    Raises ``ConfigurationError`` if a domain is invalid or the default sender's domain is not listed.
    """
    if not settings.sender_domains:
        return None

    configured = frozenset(domain.lower() for domain in settings.sender_domains)
    invalid = sorted(domain for domain in configured if not is_domain(domain))
    if invalid:
        raise ConfigurationError(
            f"OUTBOX_MAIL_SENDER_DOMAINS: {invalid[0][:100]!r} is not a valid domain. Use a name like example.com, "
            "with punycode (xn--) for non-ASCII names"
        )
    domains = SenderDomains(configured)
    if not domains.is_allowed(parse_default_sender(settings).envelope):
        raise ConfigurationError(
            "OUTBOX_MAIL_SENDER_DOMAINS does not include the domain of OUTBOX_MAIL_DEFAULT_SENDER. Add the domain or "
            "change the default sender"
        )
    return domains


def find_template_sender(templates: Templates, default_sender: str, template: str) -> str:
    """Return the From address for a message that uses the named template and has no From address of its own."""
    try:
        return templates.get_manifest(template).sender or default_sender
    except TemplateError:
        # Preparing the email reports the broken template.
        return default_sender


def parse_default_sender(settings: Settings) -> Mailbox:
    """Return the default From address, or raise ``ConfigurationError`` if it is invalid."""
    try:
        return parse_mailbox(settings.default_sender)
    except ValueError as error:
        raise ConfigurationError(
            f"OUTBOX_MAIL_DEFAULT_SENDER: {error}. Use the form 'Name <local@example.com>'."
        ) from None


def is_sender_missing(settings: Settings, providers: Iterable[str]) -> bool:
    """Return whether real email could be sent without a configured sender. ``providers`` are names such as ``smtp``."""
    if "default_sender" in settings.model_fields_set or settings.dry_run:
        return False
    return settings.uses_account_provider or not _LOCAL_PROVIDERS.issuperset(providers)


def choose_message_id_domain(settings: Settings, providers: Iterable[ProviderCapabilities]) -> str:
    """Return the domain of every Message-ID, or an empty string to use the domain of each email's From address.

    An idempotency token is derived from the request. If the request contains the Message-ID, workers of every release
    must generate the same one, or the provider would not recognise a retry and would send the email twice.
    """
    if settings.message_id_domain:
        return settings.message_id_domain
    for capabilities in providers:
        receives_message_id = capabilities.raw or capabilities.keeps_message_id
        if capabilities.idempotency_seconds and receives_message_id:
            return PLACEHOLDER_MESSAGE_ID_DOMAIN
    return ""


def load_dkim_key_ring(settings: Settings) -> DkimKeyRing | None:
    """Load the DKIM key files. Return None if there are no keys and unsigned email is allowed.

    Raises ``ConfigurationError`` if a key is unreadable, or if signing is required and the default sender has no key.
    """
    keys = load_dkim_keys(settings.dkim_keys.get_secret_value())
    if settings.dkim_without_key != "refuse":
        return DkimKeyRing(keys) if keys else None
    dkim = DkimKeyRing(keys, refuse_others=True)
    if not dkim.find_keys(parse_default_sender(settings).ascii_domain):
        raise ConfigurationError(
            "OUTBOX_MAIL_DKIM_WITHOUT_KEY is set to 'refuse', but OUTBOX_MAIL_DKIM_KEYS has no key for the "
            "domain of OUTBOX_MAIL_DEFAULT_SENDER. Add a key for that domain, or set "
            "OUTBOX_MAIL_DKIM_WITHOUT_KEY to 'send'."
        )
    return dkim
