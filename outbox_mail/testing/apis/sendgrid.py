"""A fake of SendGrid's v3 Mail Send API.

See https://www.twilio.com/docs/sendgrid/api-reference/mail-send/mail-send.
"""

import re
from base64 import b64decode
from typing import Any, Final

from outbox_mail.testing.apis.server import DeliveredEmail, FakeApi, ReceivedRequest, Reply, is_calendar_invitation

_FIELDS: Final = frozenset(
    {"personalizations", "from", "reply_to", "reply_to_list", "subject", "content", "attachments", "headers"}
    | {"custom_args", "categories", "tracking_settings"}
)
_RESERVED: Final = frozenset(
    {"x-sg-id", "x-sg-eid", "received", "dkim-signature", "content-type", "content-transfer-encoding"}
    | {"to", "from", "subject", "reply-to", "cc", "bcc"}
)
_ORDER: Final = {"text/plain": 0, "text/html": 1}
_CALENDAR: Final = re.compile(r"text/calendar; ?method=[A-Z]+")


def build_error_response(status: int, message: str, field: str | None = None) -> Reply:
    """Build an error response in the API's format."""
    return Reply(status, {"errors": [{"message": message, "field": field, "help": None}]})


class SendGridApi(FakeApi):
    """A fake of SendGrid's ``POST /v3/mail/send`` endpoint."""

    def answer(self, received: ReceivedRequest) -> Reply:
        """Validate a request and return the API's response."""
        if received.headers.get("authorization") != f"Bearer {self.key}":
            return build_error_response(401, "The provided authorization grant is invalid, expired, or revoked")
        self.check(holds=received.path == "/v3/mail/send", rule="POST /v3/mail/send")
        mail = received.json()
        self.check(holds=set(mail) <= _FIELDS, rule=f"the request contains unknown fields (received {sorted(mail)})")
        return self._validate_email(mail) or self._accept_email(mail)

    def _validate_email(self, mail: dict[str, Any]) -> Reply | None:
        addresses = [item["email"] for group in mail["personalizations"] for field in group.values() for item in field]
        if not all(group.get("to") for group in mail["personalizations"]):
            return build_error_response(
                400, "The to array is required for all personalization objects", "personalizations.0.to"
            )
        if len({address.lower() for address in addresses}) != len(addresses):
            return build_error_response(
                400, "Each email address in the personalization block should be unique", "personalizations"
            )
        for index, group in enumerate(mail["personalizations"]):
            for kind, contacts in group.items():
                for number, contact in enumerate(contacts):
                    if contact["email"] in self.illegal:
                        place = f"personalizations.{index}.{kind}.{number}.email"
                        return build_error_response(400, "Does not contain a valid address.", place)
        if len(addresses) > 1000:
            return build_error_response(400, "There is a limit of 1000 total recipients (to + cc + bcc) per request.")
        self.check(holds=bool(mail.get("subject")), rule="the subject is required")
        if any(";" in item["type"] for item in mail.get("attachments", [])):
            return build_error_response(
                400, "The attachment type cannot contain ';', or CRLF characters.", "attachments.0.type"
            )
        return self._validate_content(mail)

    def _validate_content(self, mail: dict[str, Any]) -> Reply | None:
        kinds = [item["type"] for item in mail["content"]]
        if not kinds or kinds != sorted(kinds, key=lambda kind: _ORDER.get(kind, 2)):
            return build_error_response(400, "If present, text/plain must be first, followed by text/html.", "content")
        if any(";" in kind and not _CALENDAR.fullmatch(kind) for kind in kinds):
            return build_error_response(
                400, "The content type cannot contain ';', or CRLF characters.", "content.0.type"
            )
        if not all(item["value"] for item in mail["content"]):
            return build_error_response(
                400, "The content value must be a string at least one character in length.", "content.0.value"
            )
        if any(name.lower() in _RESERVED for name in mail.get("headers", {})):
            return build_error_response(400, "The header is a reserved header.", "headers")
        return None

    def _accept_email(self, mail: dict[str, Any]) -> Reply:
        content = {item["type"]: item["value"] for item in mail["content"]}
        files = mail.get("attachments", [])
        self.check(
            holds=all((item["disposition"] == "inline") == ("content_id" in item) for item in files),
            rule="content_id is allowed only on inline attachments",
        )
        recipient_groups = [
            {kind: [item["email"] for item in group.get(kind, [])] for kind in ("to", "cc", "bcc")}
            for group in mail["personalizations"]
        ]
        separate = len(recipient_groups) > 1
        self.check(
            holds=not separate or all(len(group["to"]) == 1 for group in recipient_groups),
            rule="each personalization must have one To address",
        )
        self.taken.append(
            DeliveredEmail(
                recipients=frozenset(
                    address for group in recipient_groups for kind in group.values() for address in kind
                ),
                subject=mail["subject"],
                text=content.get("text/plain"),
                html=content.get("text/html"),
                message_id=mail.get("headers", {}).get("Message-ID"),
                # Each personalization is a separate email, so its only recipient sees no other addresses.
                shown=frozenset() if separate else frozenset(recipient_groups[0]["to"] + recipient_groups[0]["cc"]),
                files=tuple((item["filename"], b64decode(item["content"])) for item in files),
                headers=mail.get("headers", {}),
                names={
                    contact["email"]: contact["name"]
                    for group in mail["personalizations"]
                    for kind in ("to", "cc")
                    for contact in group.get(kind, [])
                    if "name" in contact
                },
                invites=any(is_calendar_invitation(kind) for kind in content),
            )
        )
        return Reply(202, b"", {"X-Message-Id": f"Qs7RFTH2T0qMl{len(self.taken):09}"})
