"""Lets a provider whose URL is in a secret file switch to a new password or API key without a restart."""

import threading

from outbox_mail.config.secret_files import FileSecret
from outbox_mail.errors import ConfigurationError, ErrorClass, ProviderError
from outbox_mail.mail.providers.base import ComposedEmail, Deadline, Provider, SendResult
from outbox_mail.mail.providers.registry import provider_from_url, redact_url
from outbox_mail.net.oauth_store import find_oauth_client


def create_provider_with_rotation(url: str) -> Provider:
    """Create a provider that follows changes to the credentials in its URL, if the URL was read from a file."""
    provider = provider_from_url(str(url))
    # An OAuth client holds shared tokens, and has its own options for secret files.
    if isinstance(url, FileSecret) and find_oauth_client(provider) is None:
        return RotatingProvider(provider, url)
    return provider


class RotatingProvider:
    """A provider wrapper that reads the URL's file again when the service refuses the account."""

    def __init__(self, provider: Provider, url: FileSecret) -> None:
        self.name, self.capabilities = provider.name, provider.capabilities
        self._provider, self._provider_url = provider, url.latest
        self._secret = url.with_parser(self._validate_url)
        self._lock = threading.Lock()

    def send(self, mail: ComposedEmail, deadline: Deadline) -> SendResult:
        """Send the email. If the account is refused and the file holds new credentials, try again with those."""
        provider = self._provider
        try:
            return provider.send(mail, deadline)
        except ProviderError as error:
            if error.error_class is not ErrorClass.OPERATOR or self._reload_provider() is provider:
                raise
        provider.close()
        return self._provider.send(mail, deadline)

    def close(self) -> None:
        """Close the wrapped provider."""
        self._provider.close()

    def _reload_provider(self) -> Provider:
        """Return the provider for the URL that the file holds now."""
        with self._lock:
            self._secret.reload()
            if self._secret.latest != self._provider_url:
                self._provider = provider_from_url(self._secret.latest)
                self._provider_url = self._secret.latest
            return self._provider

    def _validate_url(self, url: str) -> str:
        if url == self._provider_url:
            return url
        # The capabilities, rate limits and DKIM default were chosen for the URL at startup.
        if redact_url(url) != redact_url(self._provider_url):
            raise ValueError("only the credentials can change without a restart")
        try:
            provider_from_url(url).close()
        except ConfigurationError:
            raise ValueError("the credentials are malformed") from None
        return url
