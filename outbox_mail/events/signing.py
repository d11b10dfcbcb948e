"""Who sent a request, and when: signed and verified as Standard Webhooks 1.0.0 has it."""

from __future__ import annotations

import hmac
import re
import time
from base64 import b64encode
from collections.abc import Iterable, Mapping
from secrets import token_bytes
from typing import Final

from outbox_mail.errors import ConfigurationError, SignatureError
from outbox_mail.net.http.signatures import PREFIX, signed, standard_key

_VERSION: Final = "v1,"
_KEY_BYTES: Final = range(24, 65)
_SECONDS: Final = re.compile("[0-9]{1,15}")
_HEADERS: Final = ("webhook-id", "webhook-timestamp", "webhook-signature")


def new_secret() -> str:
    """One that nobody can guess, for a sender and its receiver."""
    return PREFIX + b64encode(token_bytes(32)).decode()


def check_secret(secret: str) -> None:
    """Raise ``ConfigurationError``, which does not show it, unless it is ``whsec_`` and the base64 of a strong key."""
    _key(secret)


def sign(secrets: Iterable[str], id_: str, timestamp: int, body: bytes) -> dict[str, str]:
    """The headers of one attempt: ``id_`` is the event's each time, ``timestamp`` the attempt's.

    Each secret gives a signature; without any there is no such header. While a secret is replaced, sign with both: the
    receiver takes either.
    """
    moment = str(timestamp)
    headers = {"webhook-id": id_, "webhook-timestamp": moment}
    if signatures := [_VERSION + signed(_key(secret), id_, moment, body) for secret in secrets]:
        headers["webhook-signature"] = " ".join(signatures)
    return headers


def verify(
    secrets: Iterable[str],
    headers: Mapping[str, str],
    body: bytes,
    *,
    tolerance_seconds: float = 300,
    now: float | None = None,
) -> None:
    """Raise ``SignatureError`` unless the request was signed with one of ``secrets``, and just now.

    ``headers`` in any case of letters; ``body`` as it arrived: parsed and written again it is another one. ``now``:
    seconds since the epoch, else the system's.
    """
    given = {name.lower(): value for name, value in headers.items()}
    for name in _HEADERS:
        if not given.get(name):
            raise SignatureError(f"{name}: the header is missing")
    id_, moment, signatures = (given[name] for name in _HEADERS)
    if not _SECONDS.fullmatch(moment):
        raise SignatureError("webhook-timestamp: it is no number of seconds since 1970")
    late_seconds = (time.time() if now is None else now) - int(moment)
    if abs(late_seconds) > tolerance_seconds:
        raise SignatureError(
            f"webhook-timestamp: it is {abs(late_seconds):.0f} s {'old' if late_seconds > 0 else 'ahead'}. "
            "Compare the clocks; an old request must not be taken again"
        )
    known = [(_VERSION + signed(_key(secret), id_, moment, body)).encode() for secret in secrets]
    if not any(hmac.compare_digest(one.encode(), ours) for one in signatures.split(" ") for ours in known):
        raise SignatureError(
            "webhook-signature: no signature fits. Compare the secrets, and verify the body as it arrived, byte by byte"
        )


def _key(secret: str) -> bytes:
    try:
        key = standard_key(secret)
    except ValueError:
        raise ConfigurationError("it must be whsec_ and base64. Copy the whole secret") from None
    if len(key) not in _KEY_BYTES:
        raise ConfigurationError(
            f"the key behind whsec_ must have {_KEY_BYTES[0]} to {_KEY_BYTES[-1]} bytes. "
            'Make one: echo "whsec_$(openssl rand -base64 32)"'
        )
    return key
