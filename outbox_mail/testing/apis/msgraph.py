"""A fake of Microsoft Graph's ``sendMail`` action (https://learn.microsoft.com/en-us/graph/api/user-sendmail)."""

import re
from base64 import b64decode
from email import message_from_bytes
from typing import Final
from urllib.parse import unquote
from uuid import uuid4

from outbox_mail.testing.apis.oauth import TokenApi
from outbox_mail.testing.apis.server import FakeApi, ReceivedRequest, Reply, parse_addresses, parse_raw_email

_MAX_REQUEST_BYTES: Final = 4 * 1024 * 1024
_BCC_HEADER: Final = re.compile(rb"\r\nBcc:.*?(?=\r\n[^ \t]|\Z)", re.IGNORECASE | re.DOTALL)


def build_error_response(status: int, code: str, message: str) -> Reply:
    """Build an error response in the API's format."""
    return Reply(status, {"error": {"code": code, "message": message}})


class GraphApi(FakeApi):
    """A fake of ``POST /v1.0/users/<mailbox>/sendMail`` in MIME format, which accepts the tokens of ``tokens``."""

    def __init__(self, tokens: TokenApi) -> None:
        super().__init__()
        self.tokens = tokens

    def answer(self, received: ReceivedRequest) -> Reply:
        """Validate a request and return the API's response."""
        if received.headers.get("authorization", "").removeprefix("Bearer ") not in self.tokens.alive:
            return build_error_response(401, "InvalidAuthenticationToken", "The token is not valid.")
        if unquote(received.path) != f"/v1.0/users/{self.tokens.mailbox}/sendMail":
            return build_error_response(404, "ErrorInvalidUser", "There is no such user.")
        if len(received.body) > _MAX_REQUEST_BYTES:
            return Reply(413)
        self.check(holds=received.headers.get("content-type") == "text/plain", rule="MIME must be sent as text/plain")
        head, separator, body = b64decode(received.body, validate=True).partition(b"\r\n\r\n")
        headers = message_from_bytes(head)
        if parse_addresses(headers["From"]) != (self.tokens.mailbox,):
            return build_error_response(403, "ErrorSendAsDenied", "The mailbox cannot send as this address.")
        values = [value for name in ("To", "Cc", "Bcc") for value in headers.get_all(name, [])]
        if not values or not all(map(parse_addresses, values)):
            return build_error_response(400, "ErrorInvalidRecipients", "A recipient is not valid.")
        recipients = [address for value in values for address in parse_addresses(value)]
        self.taken.append(parse_raw_email(_BCC_HEADER.sub(b"", head) + separator + body, recipients))
        return Reply(202, headers={"request-id": str(uuid4())})
