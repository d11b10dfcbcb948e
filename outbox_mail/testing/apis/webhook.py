"""A fake endpoint that implements the webhook provider's documented protocol."""

from base64 import b64decode, b64encode
from hmac import compare_digest, digest
from typing import Any, Final

from outbox_mail.testing.apis.server import FakeApi, ReceivedRequest, Reply, parse_raw_email

_FIELDS: Final = {"id", "message_id", "sender", "recipients", "smtputf8", "data"}


class WebhookApi(FakeApi):
    """A fake webhook endpoint that accepts emails at any URL path.

    The ``outcomes`` attribute holds the per-recipient results to include in the response.
    """

    key = "a-secret-of-tests"

    def __init__(self) -> None:
        super().__init__()
        self.outcomes: dict[str, dict[str, Any]] = {}

    def answer(self, received: ReceivedRequest) -> Reply:
        """Validate a request and return the API's response."""
        token = received.headers["webhook-id"]
        signed = b".".join([token.encode(), received.headers["webhook-timestamp"].encode(), received.body])
        expected = "v1," + b64encode(digest(self._get_signing_key(), signed, "sha256")).decode()
        # A request has several signatures during secret rotation, or if the secret's encoding is ambiguous.
        if not any(compare_digest(expected, given) for given in received.headers["webhook-signature"].split(" ")):
            return Reply(401, {"code": "bad_signature", "message": "the signature does not match"})
        self.check(holds=received.headers["idempotency-key"] == token, rule="Idempotency-Key must equal webhook-id")
        if earlier := self.find_stored_response(token, received, Reply(409, {"code": "conflict"})):
            return earlier
        mail = received.json()
        self.check(holds=set(mail) == _FIELDS, rule=f"fields {sorted(mail)}")
        self.taken.append(parse_raw_email(b64decode(mail["data"]), mail["recipients"]))
        reply = Reply(200, {"id": str(len(self.taken)), "recipients": self.outcomes})
        self.store_response(token, received, reply)
        return reply

    def _get_signing_key(self) -> bytes:
        """Return the signing key, decoding a ``whsec_`` secret as Standard Webhooks specifies."""
        return b64decode(self.key[6:]) if self.key.startswith("whsec_") else self.key.encode()
