"""Classes for the nested MIME parts of an email (RFC 2046), which write their bytes directly to the output."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

Write = Callable[[bytes], Any]


class MimePart(Protocol):
    """A MIME part, consisting of CRLF-terminated header lines and a body."""

    @property
    def head(self) -> bytes:
        """The ``Content-*`` headers of this MIME part, as bytes."""
        ...

    def write_body(self, write: Write) -> None:
        """Pass the encoded body of this part to the ``write`` callback."""
        ...


@dataclass(frozen=True, slots=True)
class LeafPart:
    """A MIME part whose body is already encoded."""

    head: bytes
    body: bytes

    def write_body(self, write: Write) -> None:
        """Pass the already encoded body to the ``write`` callback."""
        write(self.body)


class Multipart:
    """A MIME part that contains other parts, separated by a boundary string.

    The caller must choose the boundary so that no line inside those parts starts with ``--`` followed by it.
    """

    __slots__ = ("_boundary", "_parts", "head")

    def __init__(self, kind: str, boundary: str, parts: Sequence[MimePart]) -> None:
        """Create a multipart container. ``kind`` is the MIME subtype, such as ``mixed``, including any parameters."""
        self.head = f'Content-Type: multipart/{kind};\r\n boundary="{boundary}"\r\n'.encode()
        self._boundary = boundary.encode()
        self._parts = parts

    def write_body(self, write: Write) -> None:
        """Write each part preceded by the boundary, then the closing boundary."""
        opening = b"--%b\r\n" % self._boundary
        for part in self._parts:
            write(b"%b%b\r\n" % (opening, part.head))
            part.write_body(write)
            opening = b"\r\n--%b\r\n" % self._boundary
        write(b"\r\n--%b--\r\n" % self._boundary)
