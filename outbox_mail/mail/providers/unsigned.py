"""Removes DKIM signatures for the providers that must not receive them.

An email is composed and signed once, before a provider is chosen, because it may fail over to another provider.
"""

import re
from dataclasses import replace
from typing import Final

from outbox_mail.mail.providers.base import ComposedEmail, Deadline, Provider, SendResult
from outbox_mail.net.oauth_store import find_oauth_client

_SIGNATURES: Final = re.compile(rb"(?:DKIM-Signature:.*\n(?:[ \t].*\n)*)+")
"""Matches the signature headers, which the composer writes at the very start of an email."""
_UNSIGNED_URL: Final = re.compile(
    r"ses:|msgraph:"
    r"|smtps?://(?:[^/?]*@)?email-smtp(?:-fips)?\.[a-z0-9-]+\.(?:amazonaws\.(?:com|eu)|api\.aws)\.?(?:[:/?]|$)",
    re.IGNORECASE,
)


def is_signed_by_default(url: str) -> bool:
    """Return whether email for the provider at ``url`` keeps its DKIM signatures unless configured otherwise.

    Amazon SES replaces signed headers, and rejects an email that has more than one signature. Microsoft Graph
    rebuilds the email.
    """
    return _UNSIGNED_URL.match(url) is None


class UnsignedProvider:
    """A provider wrapper that removes the DKIM signatures from each email."""

    def __init__(self, provider: Provider) -> None:
        self.wrapped = provider
        self.name, self.capabilities = provider.name, provider.capabilities
        self.oauth_client = find_oauth_client(provider)

    def send(self, mail: ComposedEmail, deadline: Deadline) -> SendResult:
        """Send the email through the wrapped provider, without its signatures."""
        if signatures := _SIGNATURES.match(mail.data):
            mail = replace(mail, data=mail.data[signatures.end() :])
        return self.wrapped.send(mail, deadline)

    def close(self) -> None:
        """Close the wrapped provider."""
        self.wrapped.close()
