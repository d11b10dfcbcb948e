"""Load DKIM keys at startup. Private key material never appears in errors, logs or a ``repr``."""

import binascii
import re
import stat
from base64 import b64decode
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final
lazy from hashlib import sha256

lazy from cryptography.exceptions import UnsupportedAlgorithm
lazy from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
lazy from cryptography.hazmat.primitives.asymmetric.padding import PKCS1v15
lazy from cryptography.hazmat.primitives.asymmetric.rsa import RSAPrivateKey
lazy from cryptography.hazmat.primitives.hashes import SHA256
lazy from cryptography.hazmat.primitives.serialization import load_der_private_key, load_pem_private_key

from outbox_mail.config.extras import require_extras
from outbox_mail.errors import ConfigurationError
from outbox_mail.mail.addresses import MailboxError, parse_mailbox

MIN_RSA_BITS: Final = 1024
"""The minimum RSA key size. Verifiers must reject shorter keys (RFC 8301 §3.2)."""
RECOMMENDED_RSA_BITS: Final = 2048
_MAX_FILE_BYTES: Final = 65_536
_SETTING: Final = "OUTBOX_MAIL_DKIM_KEYS"
_FORMAT_ADVICE: Final = "Use domain:selector:key, where key is a file path, PEM text, or base64:…"
_SELECTOR: Final = re.compile(r"[A-Za-z0-9](?:[A-Za-z0-9-]{0,61}[A-Za-z0-9])?(?:\.[A-Za-z0-9-]{1,63})*")
_PEM_LINE_ENDS: Final = ("\\r\\n", "\\n")
"""The literal escape sequences used to fit a PEM on one line of an environment file."""
_ED25519_SEED_BYTES: Final = 32


@dataclass(frozen=True, slots=True)
class DkimKey:
    """A DKIM private key, with the domain and selector under which its public key is published in DNS."""

    domain: str
    """The signing domain, in lowercase ASCII."""
    selector: str
    algorithm: str
    """The value of the ``a=`` tag: ``rsa-sha256`` or ``ed25519-sha256``."""
    bits: int
    signature_bytes: int
    sign: Callable[[bytes], bytes] = field(repr=False, compare=False)
    """A function that returns the signature of the given bytes. The same input always gives the same signature."""
    file: Path | None = None
    """The file that the key was loaded from, if any."""


def load_dkim_keys(text: str) -> tuple[DkimKey, ...]:
    """Parse the ``dkim_keys`` setting and return the private keys that it lists.

    The setting is a comma-separated list of ``domain:selector:key`` entries. Each key is a file path, PEM text, or
    ``base64:`` followed by a DER key or an Ed25519 seed.

    Raises ``ConfigurationError`` if an entry is invalid. The error never includes the key.
    """
    entries = [entry.strip() for entry in text.split(",")]
    keys = tuple(_parse_entry(number, entry) for number, entry in enumerate(entries, start=1) if entry)
    seen = set()
    for key in keys:
        if (key.domain, key.selector) in seen:
            raise ConfigurationError(
                f"{_SETTING}: the key {key.domain}:{key.selector} is listed twice. Give each key a unique selector"
            )
        seen.add((key.domain, key.selector))
    return keys


def _parse_entry(number: int, entry: str) -> DkimKey:
    domain, _, rest = entry.partition(":")
    selector, found, source = rest.partition(":")
    if not found or not source.strip():
        raise ConfigurationError(f"{_SETTING}: entry {number} is malformed. {_FORMAT_ADVICE}")
    try:
        domain = parse_mailbox(f"postmaster@{domain.strip()}").ascii_domain
    except MailboxError as error:
        raise ConfigurationError(
            f"{_SETTING}: the domain of entry {number} is invalid: {error.problem}. {_FORMAT_ADVICE}"
        ) from None
    selector = selector.strip()
    if not _SELECTOR.fullmatch(selector):
        raise ConfigurationError(
            f"{_SETTING}: the selector of entry {number} ({domain}) is not a DNS label. Use letters, digits and hyphens"
        )
    label = f"{_SETTING}: {domain}:{selector}"
    source = source.strip()
    if source.startswith("-----BEGIN"):
        for escape in _PEM_LINE_ENDS:
            source = source.replace(escape, "\n")
        return _build_key(label, domain, selector, source.encode(), None)
    if source.startswith("base64:"):
        return _build_key(label, domain, selector, source.removeprefix("base64:").encode(), None)
    file = Path(source)
    return _build_key(f"{label}: {file}", domain, selector, _read_key_file(label, file), file)


def _read_key_file(label: str, file: Path) -> bytes:
    try:
        # Reject pipes and devices, where a read might never finish.
        if not stat.S_ISREG(file.stat().st_mode):
            raise ConfigurationError(f"{label}: {file} is not a regular file. {_FORMAT_ADVICE}")
        with file.open("rb") as opened:
            content = opened.read(_MAX_FILE_BYTES + 1)
    except (OSError, ValueError) as error:
        # Do not echo an invalid or very long path: it is probably the key itself.
        reason = error.strerror if isinstance(error, OSError) else None
        if reason and len(str(file)) < 200:
            problem = f"{file} can't be read ({reason})"
        else:
            problem = "the key file can't be read"
        raise ConfigurationError(
            f"{label}: {problem}. Fix the path or the file permissions. {_FORMAT_ADVICE}"
        ) from None
    if len(content) > _MAX_FILE_BYTES:
        raise ConfigurationError(f"{label}: {file} is too large for a key file. {_FORMAT_ADVICE}")
    return content


def _build_key(label: str, domain: str, selector: str, content: bytes, file: Path | None) -> DkimKey:
    require_extras(f"{_SETTING}: DKIM", "dkim")

    key = _parse_private_key(label, content)
    if isinstance(key, Ed25519PrivateKey):
        sign = _build_ed25519_signer(key)
        return DkimKey(domain, selector, algorithm="ed25519-sha256", bits=256, signature_bytes=64, sign=sign, file=file)
    if isinstance(key, RSAPrivateKey):
        if key.key_size < MIN_RSA_BITS:
            raise ConfigurationError(
                f"{label}: the RSA key has only {key.key_size} bits, which receivers reject. "
                f"Use {RECOMMENDED_RSA_BITS} bits"
            )
        return DkimKey(
            domain,
            selector,
            algorithm="rsa-sha256",
            bits=key.key_size,
            signature_bytes=(key.key_size + 7) // 8,
            sign=_build_rsa_signer(key),
            file=file,
        )
    raise ConfigurationError(f"{label}: the key is neither RSA nor Ed25519. Generate a key of one of these types")


def _parse_private_key(label: str, content: bytes) -> Any:

    try:
        if b"-----BEGIN" in content:
            return load_pem_private_key(content, password=None)
        data = b64decode(b"".join(content.split()), validate=True)
        if len(data) == _ED25519_SEED_BYTES:
            return Ed25519PrivateKey.from_private_bytes(data)
        return load_der_private_key(data, password=None)
    except TypeError:
        raise ConfigurationError(
            f"{label}: the key is encrypted. Remove its password: openssl pkey -in KEY -out PLAIN"
        ) from None
    except ValueError, binascii.Error, UnsupportedAlgorithm:
        kind = "a public key" if b"PUBLIC KEY-----" in content else "not a private key in PEM or base64"
        raise ConfigurationError(
            f"{label}: the value is {kind}. Generate a private key: openssl genrsa -out dkim.pem {RECOMMENDED_RSA_BITS}"
        ) from None


def _build_rsa_signer(key: RSAPrivateKey) -> Callable[[bytes], bytes]:

    return lambda data: key.sign(data, PKCS1v15(), SHA256())


def _build_ed25519_signer(key: Ed25519PrivateKey) -> Callable[[bytes], bytes]:

    # Ed25519 signs the hash rather than the data (RFC 8463 §3).
    return lambda data: key.sign(sha256(data).digest())
