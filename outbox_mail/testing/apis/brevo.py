"""A fake of Brevo's transactional email API.

See https://developers.brevo.com/reference/send-transac-email.
"""

import re
from base64 import b64decode
from collections.abc import Iterable, Mapping
from email.header import decode_header, make_header
from typing import Any, Final
from uuid import UUID

from outbox_mail.testing.apis.server import DeliveredEmail, FakeApi, ReceivedRequest, Reply, merge_addresses

_FIELDS: Final = frozenset(
    {"sender", "to", "cc", "bcc", "replyTo", "subject", "htmlContent", "textContent", "attachment", "headers"}
    | {"tags"}
)
_EXTENSIONS: Final = (
    "/xlsx/xls/ods/docx/docm/doc/csv/pdf/txt/gif/jpg/jpeg/png/tif/tiff/rtf/bmp/cgm/css/shtml/html/htm/zip/xml/ppt/pptx/"
    "tar/ez/ics/mobi/msg/pub/eps/odt/mp3/m4a/m4v/wma/ogg/flac/wav/aif/aifc/aiff/mp4/mov/avi/mkv/mpeg/mpg/wmv/pkpass/"
    "xlsm/"
)
"""The attachment extensions that Brevo accepts. Brevo derives the content type from the extension."""
_SPECIALS: Final = re.compile(r'[()<>@,:;."\[\]\\]')
_TEMPLATE_TAG: Final = re.compile(r"\{[{%#]")


def build_error_response(status: int, code: str, message: str) -> Reply:
    """Build an error response in the API's format."""
    return Reply(status, {"code": code, "message": message})


class BrevoApi(FakeApi):
    """A fake of Brevo's ``POST /v3/smtp/email`` endpoint."""

    def answer(self, received: ReceivedRequest) -> Reply:
        """Validate a request and return the API's response."""
        if received.headers.get("api-key") != self.key:
            return build_error_response(401, "unauthorized", "Key not found")
        self.check(holds=received.path == "/v3/smtp/email", rule="POST /v3/smtp/email")
        mail = received.json()
        token = str(UUID(mail["headers"]["idempotencyKey"]))
        duplicate = build_error_response(400, "duplicate_parameter", "idempotencyKey is already used")
        if self.find_stored_response(token, received, duplicate):
            return duplicate
        reply = self._accept_email(mail)
        if reply.status == 201:
            self.store_response(token, received, reply)
        return reply

    def _accept_email(self, mail: dict[str, Any]) -> Reply:
        self.check(holds=set(mail) <= _FIELDS, rule=f"the request contains unknown fields (received {sorted(mail)})")
        to, cc, bcc = ([item["email"] for item in mail.get(name, [])] for name in ("to", "cc", "bcc"))
        if not to:
            return build_error_response(400, "missing_parameter", "to is missing")
        if not mail.get("htmlContent"):
            return build_error_response(400, "missing_parameter", "htmlContent is missing")
        contacts = [mail["sender"], mail.get("replyTo", {}), *mail["to"], *mail.get("cc", [])]
        if any(len(contact.get("name", "")) > 70 for contact in contacts):
            return build_error_response(400, "invalid_parameter", "A name can have at most 70 characters")
        files = mail.get("attachment", [])
        if any(f"/{item['name'].rpartition('.')[2].lower()}/" not in _EXTENSIONS for item in files):
            return build_error_response(400, "invalid_parameter", "Unsupported file format")
        headers = {name: _decode_header_value(value) for name, value in mail["headers"].items()}
        self.check(holds=all(value.isascii() for value in headers.values()), rule="headers must be ASCII")
        self.check(
            holds=not _has_unsupported_name(mail.get("replyTo", {})),
            rule="the replyTo name must not combine non-ASCII characters with special characters such as commas",
        )
        for name in ("subject", "htmlContent", "textContent"):
            self.check(holds=not _TEMPLATE_TAG.search(mail.get(name, "")), rule=f"{name} is rendered as a template")
        self.taken.append(
            DeliveredEmail(
                recipients=frozenset((*to, *cc, *bcc)),
                subject=mail["subject"],
                text=mail.get("textContent"),
                html=mail["htmlContent"],
                shown=merge_addresses(to, cc),
                files=tuple((item["name"], b64decode(item["content"])) for item in files),
                headers=headers,
                names=_extract_display_names([mail["sender"], *mail.get("to", []), *mail.get("cc", [])]),
            )
        )
        return Reply(201, {"messageId": f"<20260101{len(self.taken):06}@smtp-relay.mailin.fr>"})


def _decode_header_value(value: str) -> str:
    """Decode a header value as Brevo does. Brevo puts the decoded value in the email without re-encoding it."""
    decoded = re.sub(r"\\u([0-9a-fA-F]{4})", lambda found: chr(int(found[1], 16)), value)
    return str(make_header(decode_header(decoded))) if "=?" in decoded else decoded


def _extract_display_names(contacts: Iterable[Mapping[str, str]]) -> dict[str, str]:
    """Return the display names, omitting non-ASCII names with special characters, which Brevo drops."""
    named = {contact["email"]: contact["name"] for contact in contacts if "name" in contact}
    return {
        address: str(make_header(decode_header(name)))
        for address, name in named.items()
        if not _is_unsupported_name(name)
    }


def _is_unsupported_name(name: str) -> bool:
    return not name.isascii() and _SPECIALS.search(name) is not None


def _has_unsupported_name(contact: Mapping[str, str]) -> bool:
    return _is_unsupported_name(contact.get("name", ""))
