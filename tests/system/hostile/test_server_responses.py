"""Parsing and logging any server response takes bounded time and memory."""

import json
from contextlib import suppress

import pytest

from outbox_mail.errors import ProviderError
from outbox_mail.mail.providers.http.provider import HttpProvider
from outbox_mail.mail.providers.registry import provider_from_url
from outbox_mail.mail.providers.smtp.replies import (
    SmtpReply,
    SmtpStage,
    classify_reply,
    parse_queue_id,
    parse_wait_seconds,
)
from outbox_mail.net.http.response import HttpResponse
from outbox_mail.testing.sample_emails import build_composed_email
from outbox_mail.text import MAX_CHARS, redact_text

pytestmark = pytest.mark.bounds(cpu_seconds=1, memory_mb=50)

URLS = [
    "postmark://key@",
    "sendgrid://key@",
    "resend://key@",
    "mailgun://key@mg.example.com",
    "brevo://key@",
    "sparkpost://key@",
    "webhook://a-secret-of-tests@example.com",
]
PIECES = [
    "x",
    "inactive addresses: ",
    "Invalid 'To' ",
    "try again after ",
    "a@example.com, ",
    "personalizations.0.",
    "(",
    ".",
    "\n",
]


@pytest.mark.parametrize("url", URLS, ids=lambda url: url.partition(":")[0])
def test_largest_api_response_is_parsed_quickly(url: str) -> None:
    provider, mail = provider_from_url(url), build_composed_email("a@example.com", "b@example.com")
    assert isinstance(provider, HttpProvider)
    for piece in PIECES:
        words = piece * (80_000 // len(piece))
        said = {"ErrorCode": 0, "MessageID": "1", "Message": words, "message": words, "errors": [{"message": words}]}
        for status, told in (200, said), (400, said | {"ErrorCode": 300}):
            answer = HttpResponse(status, body=json.dumps(told).encode())
            provider.illegal(mail, answer)
            with suppress(ProviderError):
                provider.result(mail, answer)


@pytest.mark.parametrize("piece", [b"x", b"\xff", b"try again in ", b"queued as ", b"id=", b" ", b"<a@b> "])
def test_largest_smtp_reply_is_parsed_quickly(piece: bytes) -> None:
    reply = SmtpReply(550, piece * (500_000 // len(piece)))
    parse_queue_id(reply)
    parse_wait_seconds(reply)
    for stage in SmtpStage:
        classify_reply(reply, stage)


@pytest.mark.parametrize(
    ("piece", "end"),
    [
        ("a", " @"),
        ("a", " ://@"),
        ("a@", ""),
        ("@", ""),
        ("@a", ""),
        ("a.", "@"),
        ("password=", ""),
        ("password='", ""),
        ("token ", "@"),
        ("://a:", "@"),
        ("http://a", "@"),
        ("DETAIL: ", ""),
        ("DETAIL: x\n", ""),
    ],
)
def test_largest_log_text_is_redacted_quickly(piece: str, end: str) -> None:
    redact_text((piece * MAX_CHARS)[: MAX_CHARS - len(end)] + end)
