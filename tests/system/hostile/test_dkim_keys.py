"""Invalid DKIM keys are rejected, and the errors never contain key material."""

import os
from collections.abc import Callable
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric.ec import SECP256R1
from cryptography.hazmat.primitives.asymmetric.ec import generate_private_key as generate_ec_key
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    PublicFormat,
)

from outbox_mail.errors import ConfigurationError
from outbox_mail.mail.compose.dkim_keys import load_dkim_keys
from tests.support.private_keys import RSA, pem

pytestmark = pytest.mark.bounds(cpu_seconds=1, memory_mb=50)


@pytest.mark.parametrize(
    ("entry", "words"),
    [
        ("example.com", "entry 1 is malformed. Use domain:selector:key"),
        ("example.com:s1", "entry 1 is malformed"),
        ("example.com:s1: ", "entry 1 is malformed"),
        ("exa mple.com:s1:/k", "the domain of entry 1"),
        ("example.com:s 1:/k", "the selector of entry 1 (example.com)"),
        ("example.com:s1;b=:/k", "the selector of entry 1"),
        ("example.com:s1:/nowhere/dkim.pem", "/nowhere/dkim.pem can't be read (No such file or directory)"),
        ("example.com:s1:/", "is not a regular file"),
        ("example.com:s1:/dev/zero", "is not a regular file"),
        ("example.com:s1:base64:????", "not a private key in PEM or base64"),
        ("example.com:s1:a\0b", "the key file can't be read"),
    ],
)
def test_invalid_key_entry_is_reported(entry: str, words: str) -> None:
    with pytest.raises(ConfigurationError) as caught:
        load_dkim_keys(entry)
    assert words in str(caught.value)
    assert str(caught.value).startswith("OUTBOX_MAIL_DKIM_KEYS: ")


@pytest.mark.parametrize(
    ("make", "words"),
    [
        (lambda: pem(RSA, encryption=BestAvailableEncryption(b"p")), "is encrypted"),
        (
            lambda: RSA.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo),
            "is a public key",
        ),
        (lambda: pem(generate_ec_key(SECP256R1())), "neither RSA nor Ed25519"),
        (lambda: pem(RSA)[:-200], "not a private key"),
        (lambda: b"", "not a private key"),
        (lambda: b"x" * 70_000, "too large for a key"),
        (lambda: os.urandom(500), "not a private key"),
    ],
    ids=["encrypted", "public", "ec", "cut off", "empty", "large", "random"],
)
def test_invalid_key_file_is_reported_without_contents(make: Callable[[], bytes], words: str, tmp_path: Path) -> None:
    content = make()
    file = tmp_path / "dkim.pem"
    file.write_bytes(content)
    with pytest.raises(ConfigurationError) as caught:
        load_dkim_keys(f"example.com:s1:{file}")
    text = str(caught.value)
    assert words in text
    assert f"example.com:s1: {file}" in text
    assert caught.value.__cause__ is None
    lines = [line for line in content.decode("latin-1").splitlines() if len(line) > 30 and "-----" not in line]
    assert not any(line in text for line in lines)
