"""A fake of the Amazon SES v2 API (https://docs.aws.amazon.com/ses/latest/APIReference-V2/API_SendEmail.html)."""

import re
from base64 import b64decode
from hashlib import sha256
from hmac import digest
from typing import Final

from outbox_mail.testing.apis.server import FakeApi, ReceivedRequest, Reply, parse_raw_email

_FIELDS: Final = frozenset({"Destination", "Content", "ConfigurationSetName", "EmailTags", "ConfigurationOverrides"})


def build_error_response(status: int, kind: str, message: str) -> Reply:
    """Build an error response in the API's format."""
    return Reply(status, {"message": message}, {"x-amzn-ErrorType": f"{kind}:http://internal.amazon.com/coral/"})


class SesApi(FakeApi):
    """A fake of the SES ``POST /v2/email/outbound-emails`` endpoint. It requires AWS Signature Version 4."""

    access_key = "AKIDEXAMPLE"
    key = "wJalrXUtnFEMI-K7MDENG-bPxRfiCYEXAMPLEKEY"
    region = "eu-west-1"

    def answer(self, received: ReceivedRequest) -> Reply:
        """Validate a request and return the API's response."""
        if not self._has_valid_signature(received):
            return build_error_response(403, "SignatureDoesNotMatch", "The request signature does not match.")
        self.check(holds=received.path == "/v2/email/outbound-emails", rule="POST /v2/email/outbound-emails")
        mail = received.json()
        self.check(holds=set(mail) <= _FIELDS, rule=f"fields {sorted(mail)}")
        recipients = mail["Destination"]["ToAddresses"]
        if not 1 <= len(recipients) <= 50:
            return build_error_response(400, "BadRequestException", "Recipient count exceeds 50.")
        self.taken.append(parse_raw_email(b64decode(mail["Content"]["Raw"]["Data"], validate=True), recipients))
        return Reply(200, {"MessageId": f"0102018f-{len(self.taken):08}-000000"})

    def _has_valid_signature(self, received: ReceivedRequest) -> bool:
        """Return whether the request has a valid AWS Signature Version 4.

        See https://docs.aws.amazon.com/IAM/latest/UserGuide/reference_sigv-create-signed-request.html.
        """
        found = re.fullmatch(
            r"AWS4-HMAC-SHA256 Credential=([^/]+)/(\d{8})/([^/]+)/ses/aws4_request, "
            r"SignedHeaders=([a-z0-9;-]+), Signature=([0-9a-f]{64})",
            received.headers.get("authorization", ""),
        )
        if found is None or found[1] != self.access_key or found[3] != self.region:
            return False
        self.check(
            holds={"host", "x-amz-date"} <= set(found[4].split(";")),
            rule="the host and x-amz-date headers must be signed",
        )
        fields = "".join(f"{name}:{received.headers[name].strip()}\n" for name in found[4].split(";"))
        request = f"POST\n{received.path}\n\n{fields}\n{found[4]}\n{sha256(received.body).hexdigest()}"
        scope = f"{found[2]}/{self.region}/ses/aws4_request"
        moment = received.headers["x-amz-date"]
        to_sign = f"AWS4-HMAC-SHA256\n{moment}\n{scope}\n{sha256(request.encode()).hexdigest()}"
        key = f"AWS4{self.key}".encode()
        for part in scope.split("/"):
            key = digest(key, part.encode(), "sha256")
        return digest(key, to_sign.encode(), "sha256").hex() == found[5]
