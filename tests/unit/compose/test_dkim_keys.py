"""DKIM keys are validated at startup, and errors never contain key material."""

from __future__ import annotations

import os
import subprocess
import sys
from base64 import b64encode
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import pytest
from cryptography.hazmat.primitives.asymmetric.ec import SECP256R1
from cryptography.hazmat.primitives.asymmetric.ec import generate_private_key as generate_ec_key
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.rsa import generate_private_key
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
)

from outbox_mail.errors import ConfigurationError
from outbox_mail.mail.compose.dkim_keys import load_dkim_keys
from outbox_mail.mail.from_address import load_dkim_key_ring
from outbox_mail.outbox.signals import Signals
from outbox_mail.runtime.wiring import build_email_delivery
from outbox_mail.settings import Settings, load_settings

RSA: Final = generate_private_key(65537, 2048)
ED25519: Final = Ed25519PrivateKey.generate()


def pem(key: Any, form: PrivateFormat = PrivateFormat.PKCS8, encryption: Any = None) -> bytes:
    made: bytes = key.private_bytes(Encoding.PEM, form, encryption or NoEncryption())
    return made


def settings(**changes: Any) -> Settings:
    return load_settings(database_url="postgresql://x", **changes)


@pytest.mark.parametrize(
    ("content", "algorithm"),
    [
        (pem(RSA), "rsa-sha256"),
        (pem(RSA, PrivateFormat.TraditionalOpenSSL), "rsa-sha256"),
        (pem(RSA).replace(b"\n", b"\r\n"), "rsa-sha256"),
        (b"# made in 2026\n" + pem(RSA), "rsa-sha256"),
        (pem(ED25519), "ed25519-sha256"),
        (b64encode(ED25519.private_bytes_raw()) + b"\n", "ed25519-sha256"),
        (b64encode(RSA.private_bytes(Encoding.DER, PrivateFormat.PKCS8, NoEncryption())), "rsa-sha256"),
    ],
    ids=["pkcs8", "pkcs1", "crlf", "comment", "ed25519", "seed", "der"],
)
def test_key_is_read_from_a_file(content: bytes, algorithm: str, tmp_path: Path) -> None:
    file = tmp_path / "dkim.pem"
    file.write_bytes(content)
    [key] = load_dkim_keys(f" Example.COM : s1 : {file} ")
    assert key.domain == "example.com"
    assert key.selector == "s1"
    assert key.algorithm == algorithm
    assert key.file == file


@pytest.mark.parametrize(
    "value",
    [
        pem(RSA).decode(),
        pem(RSA).decode().replace("\n", "\\n"),
        "base64:" + b64encode(ED25519.private_bytes_raw()).decode(),
    ],
    ids=["pem", "pem on one line", "seed"],
)
def test_key_is_read_from_a_value(value: str) -> None:
    keys = load_dkim_keys(f"example.com:s1:{value},örnek.example:s2.mail:{value},")
    assert [(key.domain, key.selector) for key in keys] == [("example.com", "s1"), ("xn--rnek-4qa.example", "s2.mail")]


@pytest.mark.bounds(cpu_seconds=1, memory_mb=50)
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


@pytest.mark.bounds(cpu_seconds=1, memory_mb=50)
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


def test_key_that_was_pasted_without_base64_is_not_shown() -> None:
    pasted = b64encode(pem(RSA)).decode()
    with pytest.raises(ConfigurationError) as caught:
        load_dkim_keys(f"example.com:s1:{pasted}")
    assert pasted[:40] not in str(caught.value)


def test_duplicate_selector_is_rejected() -> None:
    value = f"example.com:s1:base64:{b64encode(ED25519.private_bytes_raw()).decode()}"
    with pytest.raises(ConfigurationError, match="s1 is listed twice"):
        load_dkim_keys(f"{value},{value}")


def test_settings_hide_the_keys_and_make_the_signer(tmp_path: Path) -> None:
    seed = b64encode(ED25519.private_bytes_raw()).decode()
    given = settings(dkim_keys=f"example.com:s1:base64:{seed}")
    assert seed not in repr(given)
    made = load_dkim_key_ring(given)
    assert made is not None
    assert made.keys[0].domain == "example.com"
    assert load_dkim_key_ring(settings()) is None


def test_default_sender_without_required_key_fails_startup(tmp_path: Path) -> None:
    with pytest.raises(ConfigurationError, match="OUTBOX_MAIL_DEFAULT_SENDER"):
        build_email_delivery(
            settings(dkim_without_key="refuse", templates=str(tmp_path), default_sender="shop@example.com"),
            Signals(),
            process="test",
        )


def test_cryptography_is_not_imported_without_keys() -> None:
    program = "import sys, outbox_mail.runtime.wiring; print('cryptography' in sys.modules)"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == "False"
