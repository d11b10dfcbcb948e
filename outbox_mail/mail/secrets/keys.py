"""Load the keys that encrypt sensitive template parameters with AES-256-GCM.

An encrypted value can be decrypted only for the message and parameter name that it was created for. Producers and
workers read the same setting. Key material never appears in errors, logs or a ``repr``.
"""

import re
import secrets
from base64 import b64decode, b64encode
from functools import lru_cache
from typing import Final
from uuid import UUID

lazy from cryptography.exceptions import InvalidTag
lazy from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from outbox_mail.config.django_settings import read_variable
from outbox_mail.config.extras import require_extras
from outbox_mail.config.secret_files import SUFFIX, read_secret
from outbox_mail.errors import ConfigurationError

SETTING: Final = "OUTBOX_MAIL_PARAMETER_KEYS"
CLEAR_PREFIX: Final = "$clear:"
"""Marks a secret that was stored without a key. No key can have this id, so a worker that does not know the mark
leaves the email waiting, as it does for any key that it lacks."""

_KEY_BYTES: Final = 32
_NONCE_BYTES: Final = 12
_ID: Final = re.compile(r"[A-Za-z0-9._-]{1,40}")
_FORMAT_ADVICE: Final = "Write each entry as id:key, and generate the key with openssl rand -base64 32"


class UnknownKeyError(LookupError):
    """Raised when a value was encrypted with a key that is not configured. The argument is the key id."""


class KeyRing:
    """A thread-safe key ring that encrypts with the first key and can decrypt with any key."""

    def __init__(self, keys: dict[str, bytes]) -> None:
        """Create a cipher for each key id. Raises ``ConfigurationError`` if ``cryptography`` is not installed."""
        self._ciphers: Final[dict[str, AESGCM]] = {id_: _create_cipher(key) for id_, key in keys.items()}
        self.ids: Final = tuple(keys)

    def encrypt(self, row_id: UUID | str, name: str, text: str) -> str:
        """Encrypt the value of one parameter of one message, and return it as ``<key id>:<base64 ciphertext>``.

        A ring without keys returns the text after ``CLEAR_PREFIX``.
        """
        if not self.ids:
            return CLEAR_PREFIX + text
        id_ = self.ids[0]
        nonce = secrets.token_bytes(_NONCE_BYTES)
        ciphertext = nonce + self._ciphers[id_].encrypt(nonce, text.encode(), _build_associated_data(row_id, name))
        return f"{id_}:{b64encode(ciphertext).decode()}"

    def decrypt(self, row_id: UUID | str, name: str, ciphertext: str) -> str:
        """Decrypt a value produced by ``encrypt``.

        Raises ``UnknownKeyError``, or ``ValueError`` if the value was modified or belongs to another row or parameter.
        """
        if ciphertext.startswith(CLEAR_PREFIX):
            return ciphertext.removeprefix(CLEAR_PREFIX)
        id_, colon, encoded = ciphertext.partition(":")
        if not colon:
            raise ValueError("the parameter cannot be decrypted because the value was never encrypted")
        if id_ not in self._ciphers:
            raise UnknownKeyError(id_[:40])

        data = b64decode(encoded, validate=True)
        try:
            return (
                self._ciphers[id_]
                .decrypt(data[:_NONCE_BYTES], data[_NONCE_BYTES:], _build_associated_data(row_id, name))
                .decode()
            )
        except InvalidTag:
            raise ValueError(
                "the parameter cannot be decrypted because the value was changed, or belongs to another message"
            ) from None


NO_KEYS: Final = KeyRing({})


def _create_cipher(key: bytes) -> AESGCM:
    require_extras(f"{SETTING}: encryption", "encryption")

    return AESGCM(key)


def _build_associated_data(row_id: UUID | str, name: str) -> bytes:
    return f"{row_id}/{name}".encode()


def parse_encryption_keys(text: str) -> KeyRing | None:
    """Parse a list of ``id:key`` encryption keys into a ``KeyRing``, or return None if the list is empty.

    Entries are separated by commas or newlines. Raises ``ConfigurationError`` if an entry is invalid.
    """
    keys: dict[str, bytes] = {}
    for number, entry in enumerate(text.replace(",", " ").split(), start=1):
        id_, _, encoded = entry.partition(":")
        if not _ID.fullmatch(id_) or not encoded:
            raise ConfigurationError(f"{SETTING}: entry {number} is malformed. {_FORMAT_ADVICE}")
        if id_ in keys:
            raise ConfigurationError(f"{SETTING}: the key id {id_} is listed twice. Give each key a unique id")
        keys[id_] = _decode_key(id_, encoded)
    return KeyRing(keys) if keys else None


def load_producer_keys() -> KeyRing | None:
    """Load the encryption keys from the settings. Raises ``ConfigurationError`` if an entry is invalid."""
    return _load_cached_keys(read_variable(SETTING), read_variable(SETTING + SUFFIX))


@lru_cache(maxsize=8)
def _load_cached_keys(value: str, file: str) -> KeyRing | None:
    return parse_encryption_keys(read_secret({SETTING: value, SETTING + SUFFIX: file}, SETTING))


def _decode_key(id_: str, encoded: str) -> bytes:
    try:
        key = b64decode(encoded, validate=True)
    except ValueError:
        key = b""
    if len(key) != _KEY_BYTES:
        raise ConfigurationError(f"{SETTING}: the key {id_} must be {_KEY_BYTES} bytes in base64. {_FORMAT_ADVICE}")
    return key
