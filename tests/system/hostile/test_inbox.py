"""An event receiver rejects malicious requests cheaply."""

import json
import time

import pytest

from outbox_mail.errors import EventFormatError, SignatureError
from outbox_mail.events.cloudevents import parse_cloudevent
from outbox_mail.events.signing import generate_secret, verify

pytestmark = pytest.mark.bounds(cpu_seconds=1, memory_mb=50)

EVENT = {
    "specversion": "1.0",
    "id": "1",
    "source": "shop",
    "type": "order.paid",
    "time": "2026-01-01T00:00:00Z",
    "subject": "order/1",
    "subjectsequence": "1",
    "dataschemaversion": "1",
    "data": {},
}
LONG = 1_000_000


@pytest.mark.parametrize("body", [b"[" * LONG, b'{"a":' * LONG, b'"' * LONG, b"9" * LONG, b"\xff" * LONG, b""])
def test_invalid_event_body_is_rejected(body: bytes) -> None:
    with pytest.raises(EventFormatError, match="body"):
        parse_cloudevent(body)


@pytest.mark.parametrize(
    ("attribute", "value"),
    [
        ("specversion", "1" * LONG),
        ("datacontenttype", "a/" + "+" * LONG),
        ("datacontenttype", "a/json" + " " * LONG + "x"),
        ("subject", "/" * LONG),
        ("subjectsequence", "9" * LONG),
        ("dataschemaversion", "9" * LONG),
        ("time", "2026-01-01T00:00:00" + "0" * LONG),
    ],
)
def test_oversized_attribute_is_rejected(attribute: str, value: str) -> None:
    with pytest.raises(EventFormatError, match=attribute) as caught:
        parse_cloudevent(json.dumps(EVENT | {attribute: value}).encode())

    assert len(str(caught.value)) < 500


def test_thousands_of_signatures_are_rejected() -> None:
    headers = {
        "webhook-id": "1",
        "webhook-timestamp": str(int(time.time())),
        "webhook-signature": "v1,AAAA " * 10_000,
    }
    with pytest.raises(SignatureError, match="no signature matches"):
        verify([generate_secret()], headers, b"x" * LONG)
