"""Creates providers from URLs, importing each provider's module on demand."""

from importlib.metadata import EntryPoint, entry_points
from pkgutil import resolve_name
from typing import Any, Final, cast

from outbox_mail.config.extras import report_missing_extra
from outbox_mail.errors import ConfigurationError
from outbox_mail.mail.providers.base import Provider, ProviderCapabilities
from outbox_mail.mail.providers.url import parse_scheme, redact_url, split
from outbox_mail.text import suggest_close_match

ENTRY_POINTS: Final = "outbox_mail.providers"
"""The entry-point group for plug-ins. Each entry maps a scheme to a callable that takes a URL and returns a
``Provider``.
"""

_BUILT_IN: Final = {
    "smtp": "outbox_mail.mail.providers.smtp.provider:SmtpProvider",
    "smtps": "outbox_mail.mail.providers.smtp.provider:SmtpProvider",
    "console": "outbox_mail.mail.providers.console:ConsoleProvider",
    "folder": "outbox_mail.mail.providers.maildir:MaildirProvider",
    "ses": "outbox_mail.mail.providers.ses:SesProvider",
    "sendgrid": "outbox_mail.mail.providers.sendgrid:SendGridProvider",
    "postmark": "outbox_mail.mail.providers.postmark:PostmarkProvider",
    "mailgun": "outbox_mail.mail.providers.mailgun:MailgunProvider",
    "resend": "outbox_mail.mail.providers.resend:ResendProvider",
    "brevo": "outbox_mail.mail.providers.brevo:BrevoProvider",
    "sparkpost": "outbox_mail.mail.providers.sparkpost:SparkPostProvider",
    "msgraph": "outbox_mail.mail.providers.msgraph:GraphProvider",
    "webhook": "outbox_mail.mail.providers.webhook:WebhookProvider",
    "memory": "outbox_mail.mail.providers.memory:MemoryProvider",
}


__all__ = [
    "ENTRY_POINTS",
    "list_builtin_schemes",
    "list_schemes",
    "load_capabilities",
    "provider_from_url",
    "redact_url",
]


def provider_from_url(url: str) -> Provider:
    """Create an email provider from its URL, without connecting to the service.

    Raises ``ConfigurationError`` if the URL is invalid. The error message never includes credentials.
    """
    scheme = parse_scheme(url)
    split(url)
    if scheme in _BUILT_IN:
        with report_missing_extra("provider URL: this provider"):
            return cast("Provider", resolve_name(_BUILT_IN[scheme]).from_url(url))
    plugins = _find_plugins()
    if scheme not in plugins:
        if "." in scheme or scheme == "localhost":
            raise ConfigurationError("provider URL: the scheme is missing. Write smtp:// before the host name")
        known = sorted({*_BUILT_IN, *plugins})
        suggestion = suggest_close_match(f"{scheme}:", (f"{name}:" for name in known))
        hint = f" {suggestion}" if suggestion else ""
        raise ConfigurationError(f"provider URL: unknown provider {scheme!r}.{hint} Choose from: {', '.join(known)}")
    return _create_from_entry_point(plugins[scheme], url)


def load_capabilities(scheme: str) -> ProviderCapabilities:
    """Import a built-in provider and return its capabilities, without connecting.

    Raises ``KeyError`` for a plug-in scheme, and ``ConfigurationError`` if a required extra is not installed.
    """
    with report_missing_extra("provider URL: this provider"):
        found: ProviderCapabilities = resolve_name(_BUILT_IN[scheme]).capabilities
    return found


def load_provider_class(scheme: str) -> Any:
    """Import the class of a built-in provider. Raises ``ConfigurationError`` if a required extra is not installed."""
    with report_missing_extra(f"the {scheme} provider"):
        return resolve_name(_BUILT_IN[scheme])


def list_builtin_schemes() -> list[str]:
    """Return the schemes of the built-in providers."""
    return sorted(_BUILT_IN)


def list_schemes() -> list[str]:
    """Return all supported schemes, including those of installed plug-ins."""
    return sorted({*_BUILT_IN, *_find_plugins()})


def _find_plugins() -> dict[str, EntryPoint]:
    return {point.name.lower(): point for point in entry_points(group=ENTRY_POINTS)}


def _create_from_entry_point(point: EntryPoint, url: str) -> Provider:
    try:
        provider: Provider = point.load()(url)
    except ConfigurationError:
        raise
    except Exception as error:  # noqa: BLE001 - a plug-in may raise anything
        # Omit the plug-in's error message, which may contain the URL.
        raise ConfigurationError(
            f"provider URL: could not create provider {point.name!r} from {point.value} ({type(error).__name__}). "
            "The plug-in raised an exception, whose message is hidden because it may contain credentials. Check the "
            "URL and that the plug-in's dependencies are installed"
        ) from None
    for attribute in ("name", "capabilities", "send", "close"):
        if not hasattr(provider, attribute):
            raise ConfigurationError(
                f"provider URL: the plug-in {point.value} did not return a provider. The returned object has no "
                f"{attribute!r} attribute. Return an object that implements the Provider protocol"
            )
    return provider
