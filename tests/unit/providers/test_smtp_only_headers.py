"""An API that ignores a header of its provider's SMTP server still sends the email, and the worker says so once."""

from contextlib import closing
from uuid import uuid4

import pytest

from outbox_mail.mail.providers.base import ComposedEmail, Deadline, SendResult
from outbox_mail.mail.providers.registry import provider_from_url


class PostedError(Exception):
    """Stops a send at the point where the request would leave the process."""


def post_request(*_: object) -> SendResult:
    raise PostedError


@pytest.mark.parametrize(
    ("name", "header", "expected"),
    [
        ("postmark", "X-PM-Message-Stream", ["X-PM-Message-Stream"]),
        ("postmark", "x-pm-metadata-order", ["X-PM-Metadata-"]),
        ("postmark", "X-SMTPAPI", []),
        ("sendgrid", "X-SMTPAPI", ["X-SMTPAPI"]),
        ("sparkpost", "X-MSYS-API", ["X-MSYS-API"]),
        ("resend", "Resend-Idempotency-Key", ["Resend-Idempotency-Key"]),
    ],
)
def test_header_is_logged_once(name, header, expected, caplog, monkeypatch):
    data = f"From: a@example.com\r\nTo: b@example.com\r\nSubject: Hi\r\n{header}: x\r\n\r\nHi\r\nX-PM-Tag: body\r\n"
    mail = ComposedEmail(uuid4(), "<1@example.com>", "a@example.com", ["b@example.com"], data.encode())

    with closing(provider_from_url(f"{name}://key@?api=http://127.0.0.1:9")) as provider:
        monkeypatch.setattr(provider, "post_request", post_request)
        for _ in range(2):
            with pytest.raises(PostedError):
                provider.send(mail, Deadline.after(3600))

    assert [record.header for record in caplog.records if record.message == "email_header_ignored"] == expected
