"""Wraps an account's provider, so that its errors suit a tenant and contain no credentials."""

from __future__ import annotations

import re
from base64 import b64encode
from dataclasses import replace
from typing import Final, Self
from urllib.parse import quote

from outbox_mail.errors import ErrorClass, ProviderError, copy_error
from outbox_mail.mail.accounts.settings import ApiAccount, SmtpAccount
from outbox_mail.mail.providers.base import ComposedEmail, Deadline, Provider, ProviderCapabilities, SendResult
from outbox_mail.mail.providers.smtp.provider import SmtpProvider
from outbox_mail.mail.providers.unsigned import UnsignedProvider
from outbox_mail.outbox.accounts import DEFAULT_ACCOUNT_CONCURRENCY, OWN_EMAIL_PROVIDER
from outbox_mail.outbox.limits.rate_limits import SendLimit
from outbox_mail.text import make_printable, mask_secrets

_OPERATOR_ADVICE: Final = re.compile(r"provider URL|smtps://|ca_file|client_cert")
"""Matches advice about options that only a configured provider has. Advice is the last sentence of an error."""
_MIN_FRAGMENT_CHARS: Final = 6
"""A shorter form of a secret would match unrelated text. The providers mask the exact secret whatever its length."""


class AccountClient:
    """The provider for one version of one account's settings. Its connections are never used with other settings."""

    def __init__(
        self,
        settings: SmtpAccount | ApiAccount,
        provider: Provider,
        limit: SendLimit,
        default_sender: str | None = None,
        *,
        is_signed: bool = True,
    ) -> None:
        self.settings, self.limit, self.default_sender = settings, limit, default_sender
        self.name, self.capabilities = provider.name, provider.capabilities
        self.was_rejected = False
        """Whether a send has failed in a way that newer settings could fix, such as with an expired token."""
        self._smtp = provider if isinstance(provider, SmtpProvider) else None
        self._provider = provider if is_signed else UnsignedProvider(provider)
        secret = settings.key if isinstance(settings, ApiAccount) else settings.password or settings.access_token
        # Invalid settings reach no server that could repeat them.
        self._secrets = [] if isinstance(provider, _InvalidProvider) else _list_encodings(secret or "")

    @classmethod
    def for_invalid_settings(cls, settings: SmtpAccount | ApiAccount, error: ProviderError) -> Self:
        """Return a client whose sends raise the error."""
        return cls(settings, _InvalidProvider(error), SendLimit(concurrency=DEFAULT_ACCOUNT_CONCURRENCY))

    def send(self, mail: ComposedEmail, deadline: Deadline) -> SendResult:
        """Send the email, and mask the credentials in everything that the server returned."""
        try:
            result = self._provider.send(mail, deadline)
        except ProviderError as error:
            self._handle_error(error)
            raise
        if result.cut_short:
            self._handle_error(result.cut_short)
        return replace(
            result,
            outcomes={to: replace(each, text=self._mask(each.text)) for to, each in result.outcomes.items()},
            provider_message_id=result.provider_message_id and self._mask(result.provider_message_id),
            remark=result.remark and self._mask(result.remark),
        )

    def check_connection(self, deadline: Deadline) -> bool:
        """Raise ``ProviderError`` for invalid settings or a failed login. Return False for an API, which has none."""
        if isinstance(self._provider, _InvalidProvider):
            raise copy_error(self._provider.error)
        if self._smtp is None:
            return False
        try:
            self._smtp.check_connection(deadline)
        except ProviderError as error:
            self._handle_error(error)
            raise
        return True

    def close_surplus(self, idle_seconds: float) -> None:
        """Close the connections that an active account no longer needs. The HTTP client does that as it sends."""
        if self._smtp:
            self._smtp.close_idle(idle_seconds)

    def close(self) -> None:
        """Close the connections that are not in use, without waiting for the server."""
        if self._smtp:
            self._smtp.close_idle(0)
        else:
            self._provider.close()

    def _mask(self, text: str) -> str:
        return mask_secrets(text, self._secrets)

    def _handle_error(self, error: ProviderError) -> None:
        """Note a rejection, and reword the error in place, because the rate limiter depends on its subclass."""
        if error.error_class is ErrorClass.OPERATOR or (error.is_connection_failure and not error.overload):
            self.was_rejected = True
        text = self._mask(str(error))
        problem, _, advice = text.rpartition(". ")
        if error.code == "smtp_535":
            text = f"the server rejected the user name, password or token. {text}"
        elif problem and _OPERATOR_ADVICE.search(advice):
            text = f"{problem}. Check the {'host, port and TLS mode' if self._smtp else 'settings for this provider'}"
        error.args = (text,)
        # An API's error code is taken from its response.
        if not self._smtp and self._mask(error.code) != error.code:
            error.code = f"{self.name}_error"


class _InvalidProvider:
    name: str = OWN_EMAIL_PROVIDER
    capabilities = ProviderCapabilities()

    def __init__(self, error: ProviderError) -> None:
        self.error = copy_error(error)

    def send(self, mail: ComposedEmail, deadline: Deadline) -> SendResult:  # noqa: ARG002 - the Provider protocol
        raise copy_error(self.error)

    def close(self) -> None:
        pass


def _list_encodings(secret: str) -> list[str]:
    """Return the forms that a secret can have in an error's text or code if the server repeats it."""
    forms = [secret, make_printable(secret), quote(secret, safe=""), re.sub(r"[^a-z0-9]+", "_", secret.lower())]
    # Within a longer base64 text, the secret can start at any of the three bytes of a group. The characters at either
    # end also depend on the neighbouring bytes.
    for offset, start in enumerate((0, 2, 3)):
        data = bytes(offset) + secret.encode()
        forms.append(b64encode(data).decode()[start : len(data) * 4 // 3])
    return [form for form in dict.fromkeys(forms) if len(form) >= _MIN_FRAGMENT_CHARS]
