"""Signing and verification of Standard Webhooks requests."""

from base64 import b64encode

import pytest

from outbox_mail.errors import ConfigurationError, SignatureError
from outbox_mail.events.signing import sign, validate_signing_secret, verify

OLD, NEW = ("whsec_" + b64encode(letter * 32).decode() for letter in (b"o", b"n"))
NOW = 1_800_000_000
BODY = b'{"test": 2432232314}'


def test_standard_webhooks_test_vector() -> None:
    headers = sign(["whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"], "msg_p5jXN8AQM9LWM0D4loKWxJek", 1614265330, BODY)
    assert headers == {
        "webhook-id": "msg_p5jXN8AQM9LWM0D4loKWxJek",
        "webhook-timestamp": "1614265330",
        "webhook-signature": "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE=",
    }


@pytest.mark.parametrize("signers", [[OLD], [OLD, NEW], [NEW, OLD]])
@pytest.mark.parametrize("known", [[OLD], [NEW, OLD]])
def test_one_secret_in_common_is_enough(signers: list[str], known: list[str]) -> None:
    headers = {name.title(): value for name, value in sign(signers, "1", NOW, BODY).items()}
    verify(known, headers, BODY, now=NOW)


@pytest.mark.parametrize(
    ("changed", "words"),
    [
        ({"webhook-id": "2"}, "webhook-signature"),
        ({"webhook-timestamp": str(NOW + 1)}, "webhook-signature"),
        ({"webhook-signature": "v1,"}, "webhook-signature"),
        ({"webhook-signature": "ü " * 9}, "webhook-signature"),
        ({"webhook-signature": ""}, "webhook-signature: the header is missing"),
        ({"webhook-timestamp": "١٢٣"}, "webhook-timestamp: must be a Unix timestamp"),
        ({"webhook-timestamp": "-1"}, "webhook-timestamp: must be a Unix timestamp"),
    ],
)
def test_changed_header_is_rejected(changed: dict[str, str], words: str) -> None:
    with pytest.raises(SignatureError, match=words):
        verify([OLD], sign([OLD], "1", NOW, BODY) | changed, BODY, now=NOW)


def test_wrong_body_or_secret_is_rejected() -> None:
    headers = sign([OLD], "1", NOW, BODY)
    for secret, body in ((OLD, BODY + b" "), (NEW, BODY)):
        with pytest.raises(SignatureError, match="no signature matches"):
            verify([secret], headers, body, now=NOW)


@pytest.mark.parametrize(("seconds", "words"), [(301, "301 s old"), (-301, "301 s ahead")])
def test_timestamp_outside_tolerance_is_rejected(seconds: int, words: str) -> None:
    headers = sign([OLD], "1", NOW, BODY)
    with pytest.raises(SignatureError, match=words):
        verify([OLD], headers, BODY, now=NOW + seconds)
    verify([OLD], headers, BODY, now=NOW + seconds, tolerance_seconds=302)


@pytest.mark.parametrize("secret", ["a-secret-of-tests", "whsec_no base64", "whsec_c2hvcnQ=", OLD[6:]])
def test_invalid_secret_fails_startup(secret: str) -> None:
    with pytest.raises(ConfigurationError, match="whsec_") as caught:
        validate_signing_secret(secret)
    assert secret not in str(caught.value)
