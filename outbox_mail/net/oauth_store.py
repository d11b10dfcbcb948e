"""Stores OAuth tokens in PostgreSQL, so that all processes share them and only one requests the next.

Each row is encrypted with a key derived from the grant's configured secret, and is found by a hash of that key. When a
rotated refresh token is written to its file, the configured secret changes. An alias row, encrypted for the new secret,
then holds the original key, so that hosts with different versions of the file still use the same tokens.
"""

import hashlib
import json
import logging
import os
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from functools import lru_cache
from importlib.util import find_spec
from typing import Any, Final, Protocol, runtime_checkable

lazy import psycopg
lazy from cryptography.exceptions import InvalidTag
lazy from cryptography.hazmat.primitives.ciphers.aead import AESGCM
lazy from psycopg import Connection

from outbox_mail.errors import DatabaseUnavailableError
from outbox_mail.outbox.deliver.provider import Deadline

_log = logging.getLogger(__name__)

_NONCE_BYTES: Final = 12
_KEY_ITERATIONS: Final = 100_000
"""The PBKDF2 iterations, which slow down guessing a weak client secret from a copy of the table."""

_READ: Final = """
    WITH used AS (UPDATE outbox_oauth_tokens SET expires_at = now() + interval '90 days'
                  WHERE id = %(id)s AND expires_at < now() + interval '89 days')
    SELECT extract(epoch FROM now())::float8, coalesce(t.saved_claim, 0), t.ciphertext
    FROM (SELECT) one LEFT JOIN outbox_oauth_tokens t ON t.id = %(id)s"""
_CLAIM: Final = """
    INSERT INTO outbox_oauth_tokens AS t (id, claims, saved_claim, locked_until, expires_at)
    VALUES (%(id)s, 1, 0, now() + make_interval(secs => %(seconds)s), now() + interval '90 days')
    ON CONFLICT (id) DO UPDATE SET claims = t.claims + 1, locked_until = excluded.locked_until
    WHERE t.saved_claim = %(saved_claim)s AND (t.locked_until IS NULL OR t.locked_until <= now())
    RETURNING claims"""
_RELEASE: Final = "UPDATE outbox_oauth_tokens SET locked_until = NULL WHERE id = %(id)s AND claims = %(claim)s"
# An expired lease does not prevent saving, because this may be the only valid refresh token.
_SAVE: Final = """
    INSERT INTO outbox_oauth_tokens AS t (id, claims, saved_claim, ciphertext, expires_at)
    VALUES (%(id)s, %(claim)s, %(claim)s, %(ciphertext)s, CASE WHEN %(expires)s THEN now() + interval '90 days' END)
    ON CONFLICT (id) DO UPDATE SET ciphertext = excluded.ciphertext, expires_at = excluded.expires_at,
        saved_claim = excluded.claims, claims = greatest(t.claims, excluded.claims),
        locked_until = CASE WHEN t.claims > excluded.claims THEN t.locked_until END
    WHERE t.saved_claim < excluded.claims"""
# Another process may already be using the alias's row for newer tokens.
_ADD_ALIAS: Final = """
    INSERT INTO outbox_oauth_tokens (id, claims, saved_claim, ciphertext, expires_at)
    VALUES (%(id)s, 1, 1, %(ciphertext)s, now() + interval '90 days') ON CONFLICT (id) DO NOTHING"""
_PRUNE: Final = """
    DELETE FROM outbox_oauth_tokens
    WHERE id IN (SELECT id FROM outbox_oauth_tokens WHERE expires_at < now() FOR UPDATE SKIP LOCKED)"""


@dataclass(slots=True)
class AccessToken:
    """An OAuth access token with its renewal and expiry times, which are ``time.monotonic()`` values."""

    text: str = field(repr=False)
    renew_at: float
    ends_at: float


@dataclass(slots=True)
class StoredGrant:
    """The decrypted tokens of one grant."""

    key: bytes = field(repr=False)
    saved_claim: int
    clock_offset_seconds: float
    """The database's clock minus ``time.monotonic()``. Times are stored by that clock, which all hosts share."""
    refresh_token: str = field(repr=False)
    """The latest rotated refresh token, or an empty string if the configured one still applies."""
    access_tokens: dict[str, AccessToken]
    """The unexpired access tokens by audience, because one refresh token can serve several scopes."""


class TokenStore:
    """The ``outbox_oauth_tokens`` table. Methods raise ``DatabaseUnavailableError`` if it cannot be used."""

    def __init__(self, connect: Callable[[], AbstractContextManager[Connection[Any]]]) -> None:
        self._connect = connect

    def read(self, key: bytes) -> StoredGrant:
        """Return the tokens stored under ``key``, or under the key that it is an alias of."""
        with self._open_connection() as connection:
            now = time.monotonic()
            [(database_now, saved_claim, ciphertext)] = connection.execute(_READ, {"id": _compute_id(key)})
        content, offset = _decrypt(key, ciphertext), database_now - now
        if "alias_of" in content:
            return self.read(bytes.fromhex(content["alias_of"]))
        tokens = {
            audience: AccessToken(text, renew_at - offset, ends_at - offset)
            for audience, (text, renew_at, ends_at) in content.get("access_tokens", {}).items()
            if ends_at > database_now
        }
        return StoredGrant(key, saved_claim, offset, content.get("refresh_token", ""), tokens)

    def claim(self, grant: StoredGrant, lease_seconds: float) -> int | None:
        """Take the lease for requesting a token, and return the claim number.

        Return None if another process holds the lease, or has saved tokens since ``grant`` was read.
        """
        values = {"id": _compute_id(grant.key), "saved_claim": grant.saved_claim, "seconds": lease_seconds}
        with self._open_connection() as connection:
            row = connection.execute(_CLAIM, values).fetchone()
        return row[0] if row else None

    def release(self, grant: StoredGrant, claim: int) -> None:
        """Give up the lease without changing the tokens."""
        with self._open_connection() as connection:
            connection.execute(_RELEASE, {"id": _compute_id(grant.key), "claim": claim})

    def save(self, grant: StoredGrant, claim: int, alias: bytes | None = None) -> None:
        """Save the tokens and give up the lease, unless a later claim has saved its own. This is safe to repeat.

        ``alias`` is another key that will lead to these tokens.
        """
        offset = grant.clock_offset_seconds
        tokens = {
            audience: (token.text, token.renew_at + offset, token.ends_at + offset)
            for audience, token in grant.access_tokens.items()
        }
        content = {"refresh_token": grant.refresh_token, "access_tokens": tokens}
        # A rotated refresh token cannot be obtained again, so its row never expires.
        row = _encrypt(grant.key, content) | {"claim": claim, "expires": not grant.refresh_token}
        with self._open_connection() as connection, connection.transaction():
            connection.execute(_SAVE, row)
            if alias and alias != grant.key:
                connection.execute(_ADD_ALIAS, _encrypt(alias, {"alias_of": grant.key.hex()}))
            connection.execute(_PRUNE)

    @contextmanager
    def _open_connection(self) -> Iterator[Connection[Any]]:

        try:
            with self._connect() as connection:
                yield connection
        except psycopg.Error as error:
            raise DatabaseUnavailableError(
                f"database: cannot use outbox_oauth_tokens ({type(error).__name__}). Check that PostgreSQL is running "
                "and migrated, and connect as a member of the outbox_worker role"
            ) from None


@runtime_checkable
class TokenClient(Protocol):
    """The part of ``OAuthClient`` that is used by code that must also run without the ``http`` extra."""

    def use_store(self, store: TokenStore) -> None:
        """Share tokens with other processes through ``store``."""

    def check_credentials(self, deadline: Deadline) -> bool:
        """Obtain an access token, and return whether it was newly requested."""


def find_oauth_client(target: object) -> TokenClient | None:
    """Return the OAuth client of a provider or destination, or None if it does not use OAuth."""
    client = getattr(target, "oauth_client", None)
    return client if isinstance(client, TokenClient) else None


def can_store_tokens() -> bool:
    """Return whether the package that encrypts tokens is installed."""
    return find_spec("cryptography") is not None


def share_tokens(targets: Iterable[object], connect: Callable[[], AbstractContextManager[Connection[Any]]]) -> None:
    """Make the providers or destinations that use OAuth keep their tokens in the database. This does not connect."""
    for client in filter(None, map(find_oauth_client, targets)):
        if can_store_tokens():
            client.use_store(TokenStore(connect))
        else:
            _log.warning("oauth_tokens_not_shared", extra={"advice": "Install outbox-mail[http] again"})


@lru_cache(maxsize=64)
def derive_key(secret: str, context: str) -> bytes:
    """Derive the key that finds and encrypts a grant's row."""
    salt = f"outbox-mail oauth {context}".encode()
    return hashlib.pbkdf2_hmac("sha256", secret.encode(errors="surrogatepass"), salt, _KEY_ITERATIONS)


def _compute_id(key: bytes) -> str:
    return hashlib.sha256(key).hexdigest()


def _encrypt(key: bytes, content: object) -> dict[str, Any]:
    """Return the ``id`` and ``ciphertext`` of the row that holds ``content``."""
    nonce = os.urandom(_NONCE_BYTES)
    return {
        "id": _compute_id(key),
        "ciphertext": nonce + AESGCM(key).encrypt(nonce, json.dumps(content).encode(), None),
    }


def _decrypt(key: bytes, ciphertext: bytes | None) -> Any:
    """Return the content of a row. A damaged row counts as empty, so that the next token replaces it."""
    if ciphertext is None:
        return {}
    try:
        return json.loads(AESGCM(key).decrypt(ciphertext[:_NONCE_BYTES], ciphertext[_NONCE_BYTES:], None))
    except InvalidTag, ValueError:
        _log.warning("oauth_tokens_unreadable")
        return {}
