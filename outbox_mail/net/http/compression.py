"""Decompresses response bodies within a size limit."""

import zlib
from typing import Final

CODINGS: Final = frozenset({"gzip", "x-gzip", "deflate"})
"""The content codings that the client can decompress."""

_MAX_CODINGS: Final = 3
_GZIP_MAGIC: Final = b"\x1f\x8b"
_GZIP_WINDOW_BITS: Final = 16 + zlib.MAX_WBITS


def decompress_body(body: bytes, codings: list[str], limit_bytes: int) -> tuple[bytes, bool]:
    """Undo the codings. Return at most ``limit_bytes`` of the content, and whether that is all of it."""
    if len(codings) > _MAX_CODINGS:
        return b"", False
    complete = True
    for coding in reversed(codings):
        if coding == "deflate":
            # Some servers omit the zlib header (RFC 1950), which names method 8 and is a multiple of 31.
            has_header = int.from_bytes(body[:1]) % 16 == 8 and int.from_bytes(body[:2]) % 31 == 0
            decoder = zlib.decompressobj(zlib.MAX_WBITS if has_header else -zlib.MAX_WBITS)
        elif _GZIP_MAGIC.startswith(body[:2]):
            decoder = zlib.decompressobj(_GZIP_WINDOW_BITS)
        else:
            continue  # Some servers, such as Tryton, label a body as gzip without compressing it.
        try:
            body = decoder.decompress(body, limit_bytes + 1)
        except zlib.error:
            return b"", False
        # Padding may follow the compressed data, but a second gzip member would be lost content.
        complete &= decoder.eof and len(body) <= limit_bytes and not decoder.unused_data.startswith(_GZIP_MAGIC)
    return body[:limit_bytes], complete
