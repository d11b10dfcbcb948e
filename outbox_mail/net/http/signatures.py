"""Signatures of requests as Standard Webhooks 1.0.0 has them."""

from __future__ import annotations

import hmac
from base64 import b64decode, b64encode
from typing import Final

PREFIX: Final = "whsec_"
"""How its secrets begin. The base64 of the key follows."""


def standard_key(secret: str) -> bytes:
    """The key that ``whsec_…`` stands for. Raises ``ValueError`` when it is no such secret."""
    if not secret.startswith(PREFIX):
        raise ValueError(f"it does not begin with {PREFIX}")
    # Some tools leave out the padding.
    encoded = secret.removeprefix(PREFIX).rstrip("=")
    return b64decode(encoded + "=" * (-len(encoded) % 4), validate=True)


def signed(key: bytes, id_: str, timestamp: str, body: bytes) -> str:
    """HMAC-SHA256 of ``<id>.<timestamp>.<body>``, in base64."""
    content = b".".join([id_.encode(), timestamp.encode(), body])
    return b64encode(hmac.digest(key, content, "sha256")).decode()
