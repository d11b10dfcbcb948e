"""Your own HTTP endpoint: ``webhook://secret@host/path``. Its contract: docs/reference/providers/webhook.md."""

from __future__ import annotations

import time
from typing import Any, Final, Self
from urllib.parse import urlsplit

from outbox_mail.errors import ConfigurationError
from outbox_mail.mail.providers.base import Capabilities, Composed, RecipientOutcome, SendResult, State
from outbox_mail.mail.providers.http.options import checked_api, http_options, key_of
from outbox_mail.mail.providers.http.provider import (
    HttpProvider,
    Refusal,
    Request,
    base64_text,
    idempotency_token,
    json_bytes,
)
from outbox_mail.mail.providers.url import Query
from outbox_mail.net.http.options import KEEP_SECONDS
from outbox_mail.net.http.response import Answer
from outbox_mail.net.http.signatures import PREFIX, signed, standard_key
from outbox_mail.text import printable

_SHORTEST_SECRET: Final = 16


class WebhookProvider(HttpProvider):
    """Posts each mail as JSON, signed, with a token.

    The signature is that of Standard Webhooks (https://www.standardwebhooks.com): HMAC-SHA256 of ``<id>.<timestamp>.
    <body>``, so that the receiver can tell who sent it, and that it is not an old one again.
    """

    name = "webhook"
    capabilities = Capabilities(idempotency_seconds=24 * 3600, recipient_outcomes=True)
    api = ""

    @classmethod
    def from_url(cls, url: str) -> Self:
        """From ``webhook://secret@host:port/path``; raises ``ConfigurationError``.

        HTTPS, unless ``?tls=none`` and the host is this machine.
        """
        parts = urlsplit(url)
        secret = key_of(parts)
        if len(secret) < _SHORTEST_SECRET:
            raise ConfigurationError(f"provider URL: the secret needs {_SHORTEST_SECRET} characters at least")
        _keys_of(secret)
        query = Query(parts)
        scheme = "http" if query.choice("tls", ("required", "none"), "required") == "none" else "https"
        place = parts.netloc.rpartition("@")[2]
        api = checked_api(f"{scheme}://{place}{parts.path}")
        options = http_options(query, api, secret, keep_seconds=KEEP_SECONDS)
        query.refuse_the_rest()
        return cls(options)

    def request(self, mail: Composed) -> Request:
        """``POST`` of ``id``, ``message_id``, ``sender``, ``recipients`` and the mail's bytes in base64, ``data``."""
        body = json_bytes(
            {
                "id": str(mail.id),
                "message_id": mail.message_id,
                "sender": mail.envelope_sender,
                "recipients": list(mail.recipients),
                "smtputf8": mail.needs_smtputf8,
                "data": base64_text(mail.data),
            }
        )
        token = str(idempotency_token(mail, body))
        moment = str(int(time.time()))
        headers = {
            "Content-Type": "application/json",
            "Idempotency-Key": token,
            "webhook-id": token,
            "webhook-timestamp": moment,
            "webhook-signature": signatures(self.options.key, token, moment, body),
        }
        return Request("", headers, body)

    def refusal(self, answer: Answer) -> Refusal | None:
        """By status, as for any API."""
        if answer.accepted:
            return None
        code, words = (str(answer.object.get(name) or "") for name in ("code", "message"))
        return self.judged(answer, code, words or answer.text)

    def accepted(self, mail: Composed, answer: Answer) -> SendResult:
        """All, but for what ``recipients`` of a JSON answer says of some: ``{address: {state, code, text}}``."""
        told = answer.object.get("recipients")
        told = told if isinstance(told, dict) else {}
        id_ = answer.object.get("id")
        return SendResult(
            {address: _outcome(told.get(address)) for address in mail.recipients},
            id_ if isinstance(id_, str) else None,
        )


def signatures(secret: str, id_: str, timestamp: str, body: bytes) -> str:
    """The value of ``webhook-signature``: one signature for each key that the secret stands for."""
    return " ".join(f"v1,{signed(key, id_, timestamp, body)}" for key in _keys_of(secret))


def signature(secret: str, id_: str, timestamp: str, body: bytes) -> str:
    """The signature of a request, keyed with the secret's text, in base64.

    For the receiver to compare by ``hmac.compare_digest`` with each of ``webhook-signature``.
    """
    return signed(secret.encode(), id_, timestamp, body)


def _keys_of(secret: str) -> tuple[bytes, ...]:
    """What requests are signed with, one signature each.

    Libraries of Standard Webhooks verify the first of ``whsec_…``; the text as it stands is what other receivers know.
    """
    if not secret.startswith(PREFIX):
        return (secret.encode(),)
    try:
        return standard_key(secret), secret.encode()
    except ValueError:
        raise ConfigurationError(
            "provider URL: behind whsec_ there must be base64. Copy the whole secret, with + as %2B and / as %2F, or "
            "use one that begins otherwise"
        ) from None


def _outcome(told: Any) -> RecipientOutcome:
    if not isinstance(told, dict) or told.get("state") not in [state.value for state in State]:
        return RecipientOutcome(State.ACCEPTED)
    return RecipientOutcome(
        State(told["state"]), printable(str(told.get("code", "")))[:40], printable(str(told.get("text", "")))
    )
