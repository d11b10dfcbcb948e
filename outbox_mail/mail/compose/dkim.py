"""DKIM signing (RFC 6376) with relaxed/relaxed canonicalization, RSA (RFC 8301) and Ed25519 (RFC 8463).

The timestamp is the email's ``Date`` and both algorithms are deterministic, so every attempt has the same signature.

dkimpy is not used, because it is slower and signs with the current time.
"""

import logging
import re
from base64 import b64encode
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import lru_cache
from hashlib import sha256
from typing import Final

from outbox_mail.errors import ComposeError
from outbox_mail.mail.compose.dkim_keys import DkimKey
from outbox_mail.mail.headers.encoded_words import fold_header

_log = logging.getLogger(__name__)

_OVERSIGNED: Final = (
    "from",
    "to",
    "cc",
    "reply-to",
    "subject",
    "date",
    "message-id",
    "in-reply-to",
    "references",
    "mime-version",
    "content-type",
    "content-transfer-encoding",
)
"""Headers that are signed once more than they occur, so that adding a copy breaks the signature (RFC 6376 §8.15)."""
_SIGNED: Final = (
    "sender",
    "auto-submitted",
    "list-archive",
    "list-help",
    "list-id",
    "list-owner",
    "list-post",
    "list-subscribe",
    "list-unsubscribe",
    "list-unsubscribe-post",
)
"""Headers that are signed if present. Provider headers (``X-…``) are excluded, because mail servers strip them."""

_CHUNK_BYTES: Final = 1 << 16
_BLANKS: Final = re.compile(rb"[ \t]+")
_FOLD: Final = re.compile(rb"\r\n(?=[ \t])")
_SIGNATURE_LINE_LENGTH: Final = 72
_HASH_SIZE: Final = 44


@dataclass(frozen=True, slots=True)
class DkimKeyRing:
    """The DKIM keys of a process, shared by all threads."""

    keys: tuple[DkimKey, ...]
    refuse_others: bool = False
    """Whether to reject email from a domain without a key, instead of sending it unsigned."""

    def find_keys(self, domain: str) -> tuple[DkimKey, ...]:
        """Return the DKIM keys for an ASCII domain, or an empty tuple if there are none.

        If the domain has no keys of its own, the closest parent domain with keys is used. The signature of a parent
        domain satisfies DMARC unless the policy is strict (RFC 7489 §3.1.1).
        """
        while domain:
            found = tuple(key for key in self.keys if key.domain == domain)
            if found:
                return found
            domain = domain.partition(".")[2]
        return ()

    def create_signer(self, domain: str, head: bytes, signed_at: datetime) -> MessageSigner:
        """Return a DKIM signer for an email sent from the given domain. ``head`` holds the email's unsigned headers.

        Raises ``ComposeError`` (``dkim_key_missing``) if signing is required and the domain has no key.
        """
        keys = self.find_keys(domain)
        if not keys and self.refuse_others:
            raise ComposeError(
                "dkim_key_missing",
                f"sender: there is no DKIM key for {domain}, and OUTBOX_MAIL_DKIM_WITHOUT_KEY is set to "
                "'refuse'. Add a key to OUTBOX_MAIL_DKIM_KEYS, or change the sender of the message or its "
                "template. Then requeue the message",
            )
        if not keys:
            _warn_once_about_missing_key(domain)
        return MessageSigner(keys, head, signed_at)


@lru_cache(maxsize=1024)
def _warn_once_about_missing_key(domain: str) -> None:
    _log.warning(
        "email_not_signed",
        extra={
            "domain": domain,
            "advice": "Add a key for this domain to OUTBOX_MAIL_DKIM_KEYS, unless your provider signs its email",
        },
    )


class MessageSigner:
    """Computes the DKIM signature headers for one email."""

    __slots__ = ("_fields", "_keys", "_names", "_time")

    def __init__(self, keys: Sequence[DkimKey], head: bytes, signed_at: datetime) -> None:
        self._keys = keys
        self._fields = []
        if keys:
            self._fields = [_canonicalize_header(field) for field in _FOLD.sub(b"", head).split(b"\r\n") if field]
        self._time = max(0, int(signed_at.timestamp()))
        self._names = _list_signed_header_names(field.partition(b":")[0].decode() for field in self._fields)

    def build_placeholder(self) -> bytes:
        """Return placeholder bytes that reserve space for the DKIM signature headers at the start of the email."""
        blank = "0" * _HASH_SIZE
        return b"".join(
            b"0" * len(self._format_signature(key, blank, b"0" * key.signature_bytes)) for key in self._keys
        )

    def build_signature_headers(self, body: memoryview) -> bytes:
        """Return the CRLF-terminated ``DKIM-Signature`` headers for ``body``, which must use CRLF line endings."""
        if not self._keys:
            return b""
        body_hash = b64encode(compute_relaxed_body_hash(body)).decode()
        signed = _join_signed_headers(self._fields, self._names)
        headers = []
        for key in self._keys:
            unsigned = self._format_signature(key, body_hash, b"")
            headers.append(
                self._format_signature(
                    key, body_hash, key.sign(signed + _canonicalize_header(_FOLD.sub(b"", unsigned)))
                )
            )
        return b"".join(headers)

    def _format_signature(self, key: DkimKey, body_hash: str, signature: bytes) -> bytes:
        encoded = b64encode(signature).decode()
        chunks = [
            encoded[at : at + _SIGNATURE_LINE_LENGTH] for at in range(0, len(encoded), _SIGNATURE_LINE_LENGTH)
        ] or [""]
        names = [f"{name}:" for name in self._names]
        names[0] = f"h={names[0]}"
        names[-1] = f"{names[-1][:-1]};"
        return fold_header(
            "DKIM-Signature",
            [
                "v=1;",
                f"a={key.algorithm};",
                "c=relaxed/relaxed;",
                f"d={key.domain};",
                f"s={key.selector};",
                f"t={self._time};",
                *names,
                f"bh={body_hash};",
                f"b={chunks[0]}",
                *chunks[1:],
            ],
        ).encode()


def compute_relaxed_body_hash(body: memoryview) -> bytes:
    """Return the SHA-256 hash of the body after DKIM "relaxed" canonicalization (RFC 6376 §3.4.4).

    Whitespace runs collapse to one space. Trailing whitespace and trailing empty lines are ignored.
    """
    end = _find_content_end(body)
    hasher = sha256()
    start = 0
    while start < end:
        chunk = bytes(body[start : min(start + _CHUNK_BYTES, end)])
        if start + len(chunk) < end:
            # End the chunk at a line boundary, so that no whitespace run is split.
            chunk = chunk[: chunk.rfind(b"\n") + 1] or _read_line(body, start, end)
        start += len(chunk)
        if b"\t" in chunk or b"  " in chunk or b" \r" in chunk:
            chunk = _BLANKS.sub(b" ", chunk).replace(b" \r\n", b"\r\n")
        hasher.update(chunk)
    if end:
        hasher.update(b"\r\n")
    return hasher.digest()


def _read_line(body: memoryview, start: int, end: int) -> bytes:
    at = start
    while at < end:
        found = bytes(body[at : min(at + _CHUNK_BYTES, end)]).find(b"\n")
        if found >= 0:
            return bytes(body[start : at + found + 1])
        at += _CHUNK_BYTES
    return bytes(body[start:end])


def _find_content_end(body: memoryview) -> int:
    end = len(body)
    while end:
        start = max(0, end - _CHUNK_BYTES)
        kept = len(bytes(body[start:end]).rstrip(b" \t\r\n"))
        if kept:
            return start + kept
        end = start
    return 0


def _canonicalize_header(field: bytes) -> bytes:
    """Apply DKIM "relaxed" canonicalization (RFC 6376 §3.4.2) to a single-line header, and drop its line ending."""
    name, _, value = field.rstrip(b"\r\n").partition(b":")
    return b"%b:%b" % (name.lower().rstrip(), _BLANKS.sub(b" ", value).strip(b" "))


def _list_signed_header_names(present: Iterable[str]) -> list[str]:
    counts = Counter(present)
    names = [name for name in _OVERSIGNED for _ in range(counts[name] + 1)]
    return names + [name for name in _SIGNED for _ in range(counts[name])]


def _join_signed_headers(fields: Iterable[bytes], names: Iterable[str]) -> bytes:
    """Return the concatenated headers that the DKIM signature covers, in the order given by ``names``.

    Repeated headers are taken from last to first, and missing headers are skipped (RFC 6376 §5.4.2).
    """
    by_name: dict[str, list[bytes]] = {}
    for field in fields:
        by_name.setdefault(field.partition(b":")[0].decode(), []).append(field)
    return b"".join(by_name[name].pop() + b"\r\n" for name in names if by_name.get(name))
