"""A fake of Resend's email API (https://resend.com/docs/api-reference/emails/send-email)."""

from base64 import b64decode
from typing import Any, Final

from outbox_mail.testing.apis.server import (
    DeliveredEmail,
    FakeApi,
    ReceivedRequest,
    Reply,
    is_calendar_invitation,
    merge_addresses,
    parse_addresses,
    parse_display_names,
)

_FIELDS: Final = frozenset(
    {"from", "to", "cc", "bcc", "reply_to", "subject", "html", "text", "headers", "attachments", "tags"}
)
_TYPES: Final = {
    "csv": "text/csv",
    "html": "text/html",
    "ics": "text/calendar",
    "jpg": "image/jpeg",
    "pdf": "application/pdf",
    "png": "image/png",
    "txt": "text/plain",
}


def build_error_response(status: int, name: str, message: str) -> Reply:
    """Build an error response in the API's format."""
    return Reply(status, {"statusCode": status, "name": name, "message": message})


class ResendApi(FakeApi):
    """A fake of Resend's ``POST /emails`` endpoint.

    An email is silently dropped if the file extension of an attachment does not match its content type.
    """

    key = "re_a_key_of_tests"

    def answer(self, received: ReceivedRequest) -> Reply:
        """Validate a request and return the API's response."""
        if received.headers.get("authorization") != f"Bearer {self.key}":
            return build_error_response(401, "validation_error", "API key is invalid")
        self.check(holds=received.path == "/emails", rule="POST /emails")
        token = received.headers.get("idempotency-key", "")
        if not 1 <= len(token) <= 256:
            return build_error_response(
                400, "invalid_idempotency_key", "Idempotency keys must have between 1 and 256 characters."
            )
        conflict = build_error_response(
            409, "invalid_idempotent_request", "Same idempotency key used with a different payload."
        )
        if earlier := self.find_stored_response(token, received, conflict):
            return earlier
        reply = self._accept_email(received.json())
        if reply.status == 200:
            self.store_response(token, received, reply)
        return reply

    def _accept_email(self, mail: dict[str, Any]) -> Reply:
        self.check(holds=set(mail) <= _FIELDS, rule=f"the request contains unknown fields (received {sorted(mail)})")
        to, cc, bcc = (
            tuple(address for item in mail.get(name, []) for address in parse_addresses(item))
            for name in ("to", "cc", "bcc")
        )
        if not to:
            return build_error_response(422, "missing_required_field", "Missing `to` field.")
        if len(to) > 50:
            return build_error_response(422, "validation_error", "The `to` field has more than 50 recipients.")
        files = mail.get("attachments", [])
        accepted = Reply(200, {"id": f"49a3999c-0ce1-4ea6-ab68-{len(self.taken) + 1:012}"})
        if not all(_extension_matches_type(item) for item in files):
            return accepted
        self.taken.append(
            DeliveredEmail(
                recipients=frozenset((*to, *cc, *bcc)),
                subject=mail["subject"],
                text=mail.get("text"),
                html=mail.get("html"),
                shown=merge_addresses(to, cc),
                files=tuple((item["filename"], b64decode(item["content"])) for item in files),
                headers=mail.get("headers", {}),
                names=parse_display_names(mail["from"], *mail["to"], *mail.get("cc", [])),
                invites=any(is_calendar_invitation(item["content_type"]) for item in files),
            )
        )
        return accepted


def _extension_matches_type(file: dict[str, str]) -> bool:
    media_type = file["content_type"].partition(";")[0]
    return _TYPES.get(file["filename"].rpartition(".")[2].lower(), media_type) == media_type
