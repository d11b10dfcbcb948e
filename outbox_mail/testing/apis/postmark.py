"""A fake of Postmark's email API (https://postmarkapp.com/developer/api/email-api)."""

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
    {"From", "To", "Cc", "Bcc", "ReplyTo", "Subject", "TextBody", "HtmlBody", "Headers", "Attachments", "MessageStream"}
    | {"Metadata", "Tag", "TrackOpens", "TrackLinks"}
)


def build_error_response(code: int, message: str, status: int = 422) -> Reply:
    """Build an error response in the API's format."""
    return Reply(status, {"ErrorCode": code, "Message": message}, {"Content-Type": "application/json"})


class PostmarkApi(FakeApi):
    """A fake of Postmark's ``POST /email`` endpoint.

    The ``inactive`` attribute holds suppressed addresses, and ``streams`` maps message stream ids to their types.
    Successful responses alternate between Postmark's normal and "delivery may be delayed" formats.
    """

    def __init__(self) -> None:
        super().__init__()
        self.inactive: set[str] = set()
        self.streams = {"outbound": "Transactional", "broadcast": "Broadcasts", "inbound": "Inbound"}

    def answer(self, received: ReceivedRequest) -> Reply:
        """Validate a request and return the API's response."""
        if received.headers.get("x-postmark-server-token") != self.key:
            return build_error_response(10, "No Account or Server API tokens were supplied in the HTTP headers.", 401)
        self.check(holds=received.path == "/email" and received.method == "POST", rule="POST /email")
        self.check(holds=received.headers.get("accept") == "application/json", rule="Accept: application/json")
        try:
            mail = received.json()
        except ValueError:
            return build_error_response(402, "Received invalid JSON input.")
        self.check(holds=set(mail) <= _FIELDS, rule=f"the request contains unknown fields (received {sorted(mail)})")
        return self._accept_email(mail)

    def _validate_email(self, mail: dict[str, Any], recipients: list[str]) -> Reply | None:
        if not recipients:
            return build_error_response(300, "Zero recipients specified.")
        if len(recipients) > 50:
            return build_error_response(300, "Too many recipients; 50 are allowed.")
        if not mail.get("TextBody") and not mail.get("HtmlBody"):
            return build_error_response(300, "Provide either email TextBody or HtmlBody or both.")
        stream = self.streams.get(mail.get("MessageStream", "outbound"))
        if stream is None:
            return build_error_response(1235, "The 'MessageStream' provided does not exist on this server.")
        if stream == "Inbound":
            return build_error_response(1221, "The 'MessageStreamType' associated with this request was invalid.")
        return None

    def _validate_addresses(self, mail: dict[str, Any]) -> Reply | None:
        for name in ("To", "Cc", "Bcc"):
            if illegal := self.illegal.intersection(parse_addresses(mail.get(name, ""))):
                return build_error_response(300, f"Error parsing '{name}': Illegal email address '{min(illegal)}'.")
        return None

    def _accept_email(self, mail: dict[str, Any]) -> Reply:
        to, cc, bcc = (parse_addresses(mail.get(name, "")) for name in ("To", "Cc", "Bcc"))
        recipients = [*to, *cc, *bcc]
        if refusal := self._validate_email(mail, recipients) or self._validate_addresses(mail):
            return refusal
        inactive = [address for address in recipients if address in self.inactive]
        detail = f"inactive addresses: {', '.join(inactive).lower()}. Inactive recipients are ones that have bounced."
        if len(inactive) == len(recipients):
            return build_error_response(
                406, f"You tried to send to recipient(s) that have been marked as inactive. Found {detail}"
            )
        headers = {item["Name"]: item["Value"] for item in mail.get("Headers", [])}
        self.check(holds=headers.get("X-PM-KeepID") == "true", rule="X-PM-KeepID")
        files = mail.get("Attachments", [])
        self.taken.append(
            DeliveredEmail(
                recipients=frozenset(recipients) - set(inactive),
                subject=mail["Subject"],
                text=mail.get("TextBody"),
                html=mail.get("HtmlBody"),
                message_id=headers.get("Message-ID"),
                shown=merge_addresses(to, cc),
                files=tuple((item["Name"], b64decode(item["Content"])) for item in files),
                headers=headers,
                names=parse_display_names(mail["From"], mail.get("To", ""), mail.get("Cc", "")),
                invites=any(is_calendar_invitation(item["ContentType"]) for item in files),
            )
        )
        answer = {
            "To": mail.get("To", ""),
            "SubmittedAt": "2026-01-01T00:00:00.0000000Z",
            "MessageID": f"b7bc2f4a-e38e-4336-af7d-{len(self.taken):012}",
        }
        if inactive:
            message = f"Message OK, but will not deliver to these {detail}"
        elif len(self.taken) % 2:
            return Reply(200, answer | {"Message": "Message accepted, but delivery may be delayed."})
        else:
            message = "OK"
        return Reply(200, answer | {"ErrorCode": 0, "Message": message})
