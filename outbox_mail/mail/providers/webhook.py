"""A provider for your own HTTP endpoint, ``webhook://secret@host/path``. See docs/reference/providers/webhook.md."""

import time
from dataclasses import replace
from typing import Any, Final, Self
from urllib.parse import urlsplit

from outbox_mail.errors import ConfigurationError
from outbox_mail.mail.providers.base import (
    ComposedEmail,
    ProviderCapabilities,
    RecipientOutcome,
    RecipientState,
    SendResult,
)
from outbox_mail.mail.providers.http.options import parse_api_key, parse_http_options, validate_api_url
from outbox_mail.mail.providers.http.provider import (
    ApiRejection,
    ApiRequest,
    HttpProvider,
    derive_idempotency_token,
    encode_base64,
    encode_json,
)
from outbox_mail.mail.providers.url import UrlOptions
from outbox_mail.net.http.options import KEEP_ALIVE_SECONDS
from outbox_mail.net.http.response import HttpResponse
from outbox_mail.net.http.signatures import PREFIX, compute_signature, decode_webhook_secret
from outbox_mail.text import make_printable

_MIN_SECRET_LENGTH: Final = 16


class WebhookProvider(HttpProvider):
    """Posts each email as signed JSON with an idempotency token.

    The signature follows Standard Webhooks (https://www.standardwebhooks.com): HMAC-SHA256 of
    ``<id>.<timestamp>.<body>``. It lets the receiver authenticate the request and detect replays.
    """

    name = "webhook"
    capabilities = ProviderCapabilities(idempotency_seconds=24 * 3600, recipient_outcomes=True)
    api = ""

    @classmethod
    def from_url(cls, url: str) -> Self:
        """Create the provider from a URL such as ``webhook://secret@host:port/path``.

        Requests use HTTPS, and ``?tls=none`` is allowed only for a loopback host. Raises ``ConfigurationError`` if
        the URL is invalid.
        """
        parts = urlsplit(url)
        secret = parse_api_key(parts)
        if len(secret) < _MIN_SECRET_LENGTH:
            raise ConfigurationError(
                f"provider URL: the secret must have at least {_MIN_SECRET_LENGTH} characters. Generate one with "
                "'openssl rand -hex 32'"
            )
        _derive_signing_keys(secret)
        query = UrlOptions(parts)
        scheme = "http" if query.choice("tls", ("required", "none"), "required") == "none" else "https"
        host = parts.netloc.rpartition("@")[2]
        endpoint = f"{scheme}://{host}{parts.path}"
        options = parse_http_options(query, validate_api_url(endpoint), secret, keep_seconds=KEEP_ALIVE_SECONDS)
        query.reject_unknown()
        # This is a complete URL rather than a base URL, so a trailing slash is significant.
        return cls(replace(options, api=UrlOptions(parts).text("api") or endpoint))

    def request(self, mail: ComposedEmail) -> ApiRequest:
        """Build a signed JSON request containing the email's ids, sender, recipients and base64-encoded content."""
        body = encode_json(
            {
                "id": str(mail.id),
                "message_id": mail.message_id,
                "sender": mail.envelope_sender,
                "recipients": list(mail.recipients),
                "smtputf8": mail.needs_smtputf8,
                "data": encode_base64(mail.data),
            }
        )
        token = str(derive_idempotency_token(mail, body))
        timestamp = str(int(time.time()))
        headers = {
            "Content-Type": "application/json",
            "Idempotency-Key": token,
            "webhook-id": token,
            "webhook-timestamp": timestamp,
            "webhook-signature": build_signature_header(self.options.key, token, timestamp, body),
        }
        return ApiRequest("", headers, body)

    def refusal(self, answer: HttpResponse) -> ApiRejection | None:
        """Return an ``ApiRejection`` for an error response from the endpoint, or None if the email was accepted."""
        if answer.accepted:
            return None
        code, message = (str(answer.object.get(name) or "") for name in ("code", "message"))
        return self.classify_by_rules(answer, code, message or answer.text)

    def accepted(self, mail: ComposedEmail, answer: HttpResponse) -> SendResult:
        """Return each recipient's outcome, which is accepted unless the response reports otherwise.

        The response's optional ``recipients`` object has the form ``{address: {state, code, text}}``.
        """
        reported = answer.object.get("recipients")
        reported = reported if isinstance(reported, dict) else {}
        id_ = answer.object.get("id")
        return SendResult(
            {address: _parse_recipient_outcome(reported.get(address)) for address in mail.recipients},
            id_ if isinstance(id_, str) else None,
        )


def build_signature_header(secret: str, id_: str, timestamp: str, body: bytes) -> str:
    """Sign a request and return the value of its ``webhook-signature`` header.

    The header contains one signature for each signing key that is derived from the secret.
    """
    return " ".join(f"v1,{compute_signature(key, id_, timestamp, body)}" for key in _derive_signing_keys(secret))


def compute_request_signature(secret: str, id_: str, timestamp: str, body: bytes) -> str:
    """Return a request's base64 signature, using the secret's text as the key.

    A receiver compares it with each entry of ``webhook-signature`` using ``hmac.compare_digest``.
    """
    return compute_signature(secret.encode(), id_, timestamp, body)


def _derive_signing_keys(secret: str) -> tuple[bytes, ...]:
    """Return the HMAC keys with which to sign requests.

    The literal text of the secret is always used as a key. For a ``whsec_…`` secret, its base64-decoded value is
    returned as well, because Standard Webhooks libraries verify with that key.
    """
    if not secret.startswith(PREFIX):
        return (secret.encode(),)
    try:
        return decode_webhook_secret(secret), secret.encode()
    except ValueError:
        raise ConfigurationError(
            "provider URL: whsec_ must be followed by base64. Copy the whole secret, with + as %2B and / as %2F, or "
            "use a secret without that prefix"
        ) from None


def _parse_recipient_outcome(reported: Any) -> RecipientOutcome:
    if not isinstance(reported, dict) or reported.get("state") not in [state.value for state in RecipientState]:
        return RecipientOutcome(RecipientState.ACCEPTED)
    return RecipientOutcome(
        RecipientState(reported["state"]),
        make_printable(str(reported.get("code", "")))[:40],
        make_printable(str(reported.get("text", ""))),
    )
