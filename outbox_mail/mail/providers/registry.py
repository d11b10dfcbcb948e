"""From a URL to the provider that it names. Each provider's module is loaded when it is asked for."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from importlib import import_module
from importlib.metadata import EntryPoint, entry_points
from typing import Final

from outbox_mail.errors import ConfigurationError
from outbox_mail.mail.providers.base import Capabilities, Provider
from outbox_mail.mail.providers.url import redact_url, scheme_of, split
from outbox_mail.text import did_you_mean

ENTRY_POINTS: Final = "outbox_mail.providers"
"""The entry-point group in which other packages offer providers: scheme → callable(url) that returns a ``Provider``."""

_OWN: Final = {
    "smtp": "outbox_mail.mail.providers.smtp.provider:SmtpProvider.from_url",
    "smtps": "outbox_mail.mail.providers.smtp.provider:SmtpProvider.from_url",
    "console": "outbox_mail.mail.providers.console:ConsoleProvider.from_url",
    "folder": "outbox_mail.mail.providers.maildir:FolderProvider.from_url",
    "ses": "outbox_mail.mail.providers.ses:SesProvider.from_url",
    "sendgrid": "outbox_mail.mail.providers.sendgrid:SendGridProvider.from_url",
    "postmark": "outbox_mail.mail.providers.postmark:PostmarkProvider.from_url",
    "mailgun": "outbox_mail.mail.providers.mailgun:MailgunProvider.from_url",
    "resend": "outbox_mail.mail.providers.resend:ResendProvider.from_url",
    "brevo": "outbox_mail.mail.providers.brevo:BrevoProvider.from_url",
    "sparkpost": "outbox_mail.mail.providers.sparkpost:SparkPostProvider.from_url",
    "webhook": "outbox_mail.mail.providers.webhook:WebhookProvider.from_url",
    "memory": "outbox_mail.mail.providers.memory:MemoryProvider.from_url",
}

_EXTRAS: Final = {"httpcore": "http", "botocore": "ses", "jwt": "oauth"}

__all__ = ["ENTRY_POINTS", "capabilities_of", "own_schemes", "provider_from_url", "redact_url", "schemes"]


def provider_from_url(url: str) -> Provider:
    """Make the provider that ``url`` names; nothing is connected yet.

    Raises ``ConfigurationError`` when scheme, option or value is unknown or malformed. It names what is allowed, and
    never shows a user name, password or value from the URL.
    """
    scheme = scheme_of(url)
    split(url)
    if scheme in _OWN:
        with _naming_extras():
            return _load(_OWN[scheme])(url)
    offered = _offered()
    if scheme not in offered:
        if "." in scheme or scheme == "localhost":
            raise ConfigurationError("provider URL: it begins with a server's name. Write smtp:// before it")
        known = sorted({*_OWN, *offered})
        close = did_you_mean(f"{scheme}:", (f"{name}:" for name in known))
        hint = f" {close}" if close else ""
        raise ConfigurationError(f"provider URL: there is no provider {scheme!r}.{hint} There are: {', '.join(known)}")
    return _from_entry_point(offered[scheme], url)


def capabilities_of(scheme: str) -> Capabilities:
    """What the provider of one of this library's schemes can carry; loads its module, connects to nothing.

    Raises ``KeyError`` for a scheme of another package, and ``ConfigurationError`` when its extra is not installed.
    """
    module, _, path = _OWN[scheme].partition(":")
    with _naming_extras():
        found: Capabilities = getattr(import_module(module), path.partition(".")[0]).capabilities
    return found


def own_schemes() -> list[str]:
    """The schemes of this library alone."""
    return sorted(_OWN)


def schemes() -> list[str]:
    """Every scheme that ``provider_from_url`` knows, those of installed packages included."""
    return sorted({*_OWN, *_offered()})


def _load(reference: str) -> Callable[[str], Provider]:
    module, _, path = reference.partition(":")
    found: object = import_module(module)
    for name in path.split("."):
        found = getattr(found, name)
    loaded: Callable[[str], Provider] = found  # type: ignore[assignment]
    return loaded


@contextmanager
def _naming_extras() -> Iterator[None]:
    """A module that is missing becomes the extra that brings it. Some are loaded for an option of the URL only."""
    try:
        yield
    except ModuleNotFoundError as error:
        extra = _EXTRAS.get((error.name or "").partition(".")[0])
        if extra is None:
            raise
        raise ConfigurationError(
            f"provider URL: this provider needs the extra {extra}: install outbox-mail[{extra}]"
        ) from None


def _offered() -> dict[str, EntryPoint]:
    return {point.name.lower(): point for point in entry_points(group=ENTRY_POINTS)}


def _from_entry_point(point: EntryPoint, url: str) -> Provider:
    try:
        made: Provider = point.load()(url)
    except ConfigurationError:
        raise
    except Exception as error:  # noqa: BLE001 - whatever a stranger's code raises
        # What a stranger's code puts into its message may hold the URL.
        raise ConfigurationError(
            f"provider URL: the provider {point.name!r} of {point.value} could not be made ({type(error).__name__})"
        ) from None
    for needed in ("name", "capabilities", "send", "close"):
        if not hasattr(made, needed):
            raise ConfigurationError(f"provider URL: what {point.value} returns is no provider: it has no {needed!r}")
    return made
