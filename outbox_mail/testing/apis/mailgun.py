"""A fake of Mailgun's API for sending MIME messages.

See https://documentation.mailgun.com/docs/mailgun/api-reference/send/mailgun/messages.
"""

import re
from base64 import b64encode

from outbox_mail.testing.apis.server import FakeApi, ReceivedRequest, Reply, parse_raw_email


class MailgunApi(FakeApi):
    """A fake of Mailgun's ``POST /v3/<domain>/messages.mime`` endpoint."""

    domain = "mg.example.com"

    def answer(self, received: ReceivedRequest) -> Reply:
        """Validate a request and return the API's response."""
        if received.headers.get("authorization") != f"Basic {b64encode(f'api:{self.key}'.encode()).decode()}":
            return Reply(401, b"Forbidden")
        found = re.fullmatch(r"/v3/([^/]+)/messages\.mime", received.path)
        if found is None:
            return Reply(200, b"Mailgun Magnificent API")
        if found[1] != self.domain:
            return Reply(404, {"message": f"Domain not found: {found[1]}"})
        fields = self._parse_form(received)
        recipients = [value.decode() for name, value in fields if name == "to"]
        messages = [value for name, value in fields if name == "message"]
        if not recipients or any("@" not in address for address in recipients):
            return Reply(400, {"message": "to parameter is not a valid address. please check documentation"})
        if len(messages) != 1:
            return Reply(400, {"message": "message parameter is missing"})
        self.taken.append(parse_raw_email(messages[0], recipients))
        id_ = self.taken[-1].message_id or f"<{len(self.taken)}@{self.domain}>"
        return Reply(200, {"id": id_, "message": "Queued. Thank you."})

    def _parse_form(self, received: ReceivedRequest) -> list[tuple[str, bytes]]:
        found = re.fullmatch(r"multipart/form-data; boundary=([\w-]{1,70})", received.headers["content-type"])
        if found is None:
            self.check(holds=False, rule="the body must be multipart/form-data with a boundary")
            return []
        first, *parts = (b"\r\n" + received.body).split(b"\r\n--" + found[1].encode())
        self.check(holds=first == b"" and parts[-1] == b"--\r\n", rule="the form must follow RFC 7578")
        fields = []
        for part in parts[:-1]:
            head, _, value = part.removeprefix(b"\r\n").partition(b"\r\n\r\n")
            name = re.match(rb'Content-Disposition: form-data; name="([\w:-]+)"', head)
            self.check(holds=name is not None, rule="Content-Disposition")
            fields.append((name[1].decode() if name else "", value))
        return fields
