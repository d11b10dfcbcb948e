"""The keys that encrypt sensitive parameters: AES-256 in GCM, each value bound to its row and its name.

Producers and workers read the same setting. Nothing of a key is in an error, a log or a ``repr``.
"""

from __future__ import annotations

import os
import re
import secrets
from base64 import b64decode, b64encode
from functools import lru_cache
from typing import TYPE_CHECKING, Final
from uuid import UUID

from outbox_mail.config.secret_files import SUFFIX, secret_of
from outbox_mail.errors import ConfigurationError

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

SETTING: Final = "OUTBOX_MAIL_PARAMETER_KEYS"

_KEY_BYTES: Final = 32
_NONCE_BYTES: Final = 12
_ID: Final = re.compile(r"[A-Za-z0-9._-]{1,40}")
_FORM: Final = "Write id:key, where key is what openssl rand -base64 32 prints"


class UnknownKeyError(LookupError):
    """The value was encrypted by a key that is not here; the text is the key's id."""


class Keys:
    """The first one encrypts; each decrypts what it encrypted. One instance serves all threads."""

    def __init__(self, keys: dict[str, bytes]) -> None:
        """``keys`` by their ids. Raises ``ConfigurationError`` where ``cryptography`` is missing."""
        self._ciphers: Final[dict[str, AESGCM]] = {id_: _cipher(key) for id_, key in keys.items()}
        self.ids: Final = tuple(keys)

    def encrypt(self, row_id: UUID | str, name: str, text: str) -> str:
        """``text`` as the row ``row_id`` may keep it under ``name``: the key's id, a colon, base64."""
        id_ = self.ids[0]
        nonce = secrets.token_bytes(_NONCE_BYTES)
        sealed = nonce + self._ciphers[id_].encrypt(nonce, text.encode(), _place(row_id, name))
        return f"{id_}:{b64encode(sealed).decode()}"

    def decrypt(self, row_id: UUID | str, name: str, sealed: str) -> str:
        """What ``encrypt`` was given.

        Raises ``UnknownKeyError``, and ``ValueError`` when it was changed or stands in another place.
        """
        id_, colon, encoded = sealed.partition(":")
        if not colon:
            raise ValueError("it was never encrypted")
        if id_ not in self._ciphers:
            raise UnknownKeyError(id_[:40])
        from cryptography.exceptions import InvalidTag  # noqa: PLC0415 - few producers need it

        data = b64decode(encoded, validate=True)
        try:
            return self._ciphers[id_].decrypt(data[:_NONCE_BYTES], data[_NONCE_BYTES:], _place(row_id, name)).decode()
        except InvalidTag:
            raise ValueError("it was changed, or belongs to another message") from None


NO_KEYS: Final = Keys({})


def _cipher(key: bytes) -> AESGCM:
    try:
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM  # noqa: PLC0415 - few producers need it
    except ImportError:
        raise ConfigurationError(
            f"{SETTING}: encryption needs another package. Install outbox-mail[encryption]"
        ) from None
    return AESGCM(key)


def _place(row_id: UUID | str, name: str) -> bytes:
    return f"{row_id}/{name}".encode()


def keys_of(text: str) -> Keys | None:
    """The keys that the setting names, ``id:key`` with commas or line ends between them; None: it names none.

    Raises ``ConfigurationError`` that names the entry by its place or id.
    """
    keys: dict[str, bytes] = {}
    for number, entry in enumerate(text.replace(",", " ").split(), start=1):
        id_, _, encoded = entry.partition(":")
        if not _ID.fullmatch(id_) or not encoded:
            raise ConfigurationError(f"{SETTING}: entry {number} has not the form id:key. {_FORM}")
        if id_ in keys:
            raise ConfigurationError(f"{SETTING}: {id_} is there twice. Give each key an id of its own")
        keys[id_] = _decoded(id_, encoded)
    return Keys(keys) if keys else None


def keys_of_producer() -> Keys | None:
    """Those of this process's environment, where a producer has no other settings. Raises as ``keys_of``."""
    return _of_environment(os.environ.get(SETTING, ""), os.environ.get(SETTING + SUFFIX, ""))


@lru_cache(maxsize=8)
def _of_environment(value: str, file: str) -> Keys | None:
    return keys_of(secret_of({SETTING: value, SETTING + SUFFIX: file}, SETTING))


def _decoded(id_: str, encoded: str) -> bytes:
    try:
        key = b64decode(encoded, validate=True)
    except ValueError:
        key = b""
    if len(key) != _KEY_BYTES:
        raise ConfigurationError(f"{SETTING}: {id_} is no key of {_KEY_BYTES} bytes in base64. {_FORM}")
    return key
