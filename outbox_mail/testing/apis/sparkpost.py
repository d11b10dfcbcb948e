"""A fake of SparkPost's Transmissions API (https://developers.sparkpost.com/api/transmissions/)."""

import re
from collections.abc import Mapping
from dataclasses import replace
from email.header import decode_header, make_header
from typing import Any, Final

from outbox_mail.testing.apis.server import FakeApi, ReceivedRequest, Reply, parse_addresses, parse_raw_email

_EXPRESSION: Final = re.compile(r"\{\{\{?(.*?)\}\}\}?", re.DOTALL)


def build_error_response(status: int, code: str, message: str) -> Reply:
    """Build an error response in the API's format."""
    return Reply(status, {"errors": [{"message": message, "description": "See the documentation.", "code": code}]})


class SparkPostApi(FakeApi):
    """A fake of SparkPost's ``POST /api/v1/transmissions`` endpoint that accepts raw MIME messages.

    Addresses in the ``rejected`` set do not receive the email. The response lists these addresses if
    ``names_rejected`` is true.
    """

    def __init__(self) -> None:
        super().__init__()
        self.rejected: set[str] = set()
        self.names_rejected = True

    def answer(self, received: ReceivedRequest) -> Reply:
        """Validate a request and return the API's response."""
        if received.headers.get("authorization") != self.key:
            return Reply(401, {"errors": [{"message": "Unauthorized."}]})
        self.check(holds=received.path == "/api/v1/transmissions", rule="POST /api/v1/transmissions")
        token = received.headers["idempotency-key"]
        conflict = build_error_response(409, "1600", "the key was used with another request")
        if earlier := self.find_stored_response(token, received, conflict):
            return earlier
        reply = self._accept_email(received.json())
        self.store_response(token, received, reply)
        return reply

    def _accept_email(self, mail: dict[str, Any]) -> Reply:
        required = set(mail) - {"metadata", "substitution_data"}
        self.check(holds=required == {"options", "recipients", "content"}, rule=f"fields {sorted(mail)}")
        self.check(holds=mail["options"]["perform_substitutions"] is False, rule="substitutions must be disabled")
        addresses = [item["address"] for item in mail["recipients"]]
        head, separator, body = mail["content"]["email_rfc822"].partition("\r\n\r\n")
        headers = [_substitute(header, mail.get("substitution_data", {})) for header in re.split(r"\r\n(?=\S)", head)]
        data = ("\r\n".join(headers) + separator + body).encode()
        arrived = parse_raw_email(data, [address["email"] for address in addresses])
        shown = {parse_addresses(address.get("header_to", "")) for address in addresses}
        self.check(
            holds=shown == {()} or all(set(one) <= arrived.shown for one in shown),
            rule="header_to must not reveal Bcc recipients",
        )
        rejected = arrived.recipients & self.rejected
        self.taken.append(replace(arrived, recipients=arrived.recipients - rejected))
        results = {
            "total_rejected_recipients": len(rejected),
            "total_accepted_recipients": len(addresses) - len(rejected),
            "id": f"116685885689{len(self.taken):05}",
        }
        if not rejected:
            return Reply(200, {"results": results})
        recipient_errors = [
            {"message": "invalid data format/type", "description": f"Invalid email address: {address}", "code": "1300"}
            for address in sorted(rejected)
            if self.names_rejected
        ]
        errors = [{"message": "transmission created, but with validation errors", "code": "2000"}]
        return Reply(200, {"errors": errors, "results": results | {"rcpt_to_errors": recipient_errors}})


def _substitute(header: str, variables: Mapping[str, str]) -> str:
    """Expand a header as SparkPost does even if substitutions are disabled. Unknown variables become empty."""
    decoded = str(make_header(decode_header(header))) if "=?" in header else header
    if "{{" not in decoded:
        return header
    return _EXPRESSION.sub(lambda found: variables.get(found[1].strip(), ""), decoded)
