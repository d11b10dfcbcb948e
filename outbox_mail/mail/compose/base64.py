"""Write base64 in 76-character lines (RFC 2045 §6.8), in chunks to avoid an extra copy of large files."""

from binascii import b2a_base64
from collections.abc import Callable
from struct import Struct
from typing import Any, Final

_LINES: Final = 1024
_CHUNK_BYTES: Final = 57 * _LINES
# Splits a chunk into lines with one call, instead of slicing in a loop.
_split: Final = Struct("76s" * _LINES).unpack


def estimate_base64_size(size: int) -> int:
    """Return the approximate length of ``size`` bytes after base64 encoding, including line endings."""
    encoded = (size + 2) // 3 * 4
    return encoded + 2 * (encoded // 76)


def write_base64(write: Callable[[bytes], Any], data: bytes) -> None:
    """Write ``data`` as base64, without a trailing line ending."""
    view = memoryview(data)
    whole = len(data) - len(data) % _CHUNK_BYTES
    for start in range(0, whole, _CHUNK_BYTES):
        if start:
            write(b"\r\n")
        write(b"\r\n".join(_split(b2a_base64(view[start : start + _CHUNK_BYTES], newline=False))))
    if whole < len(data):
        if whole:
            write(b"\r\n")
        encoded = b2a_base64(view[whole:], newline=False)
        write(b"\r\n".join([encoded[at : at + 76] for at in range(0, len(encoded), 76)]))
