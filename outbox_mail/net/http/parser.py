"""Reads an HTTP/1.1 response within size limits, using llhttp (the parser of Node.js) through httptools."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final

from httptools import HttpParserError, HttpParserUpgrade, HttpResponseParser

from outbox_mail.text import make_printable

MAX_HEAD_BYTES: Final = 102_400
"""The limit for the status line and headers, and for the chunk framing and trailers between two parts of a body."""

_END_OF_HEAD: Final = re.compile(rb"\n\r?\n")
_CONTENT_LENGTH: Final = re.compile(rb"^content-length:(.*)\n", re.IGNORECASE | re.MULTILINE)
_TRANSFER_ENCODING: Final = re.compile(rb"\ntransfer-encoding *:(.*(?:\n[ \t].*)*)", re.IGNORECASE)

Receive = Callable[[], bytes]
"""A function that returns the next bytes from the server, or no bytes at EOF."""


class InvalidResponseError(Exception):
    """Raised when the server's response is not valid HTTP."""


class NoResponseError(Exception):
    """Raised when the server closes the connection before the end of the response headers."""


class IncomingResponse:
    """A response whose status and headers have arrived. httptools calls the ``on_*`` methods."""

    def __init__(self, head: bytes, unparsed: bytes) -> None:
        """Parse the status line and headers. ``unparsed`` holds the bytes that have been received after them."""
        self.header_pairs: list[tuple[str, str]] = []
        self.body = bytearray()
        self.is_complete = False
        self.keep_alive = False
        """Whether the connection can be reused once the response is complete."""
        self.head, self._unparsed, self._in_body = head, unparsed, False
        self._parser = HttpResponseParser(self)
        # Tolerate what browsers and curl tolerate, because rejecting a response may cause a duplicate delivery.
        # Strict parsing protects servers and proxies from request smuggling, and this client forwards nothing.
        self._parser.set_dangerous_leniencies(
            lenient_headers=True,
            lenient_chunked_length=True,
            lenient_version=True,
            lenient_optional_cr_before_lf=True,
            lenient_spaces_after_chunk_size=True,
        )
        try:
            self._parser.feed_data(head)
        except HttpParserError as error:
            raise InvalidResponseError(make_printable(str(error))) from None
        except HttpParserUpgrade:
            raise InvalidResponseError("the server switched to another protocol") from None
        self.status = self._parser.get_status_code()

    @property
    def status_text(self) -> str:
        """The status code and reason phrase, such as ``403 Forbidden``."""
        return make_printable(self.head.partition(b"\n")[0].partition(b" ")[2].decode("ascii", "ignore").strip())

    def skip_body(self) -> None:
        """Finish a response to HEAD or CONNECT, which has no body whatever its headers say."""
        self.is_complete = True
        self.keep_alive &= not self._unparsed
        del self._parser

    def read_body(self, receive: Receive, limit_bytes: int) -> None:
        """Read the body until it ends, turns out to be malformed, or exceeds ``limit_bytes``."""
        data, framing_bytes = self._unparsed, 0
        try:
            while True:
                if data:
                    size_bytes = len(self.body)
                    self._parser.feed_data(data)
                    framing_bytes = framing_bytes + len(data) if len(self.body) == size_bytes else 0
                if self.is_complete or len(self.body) > limit_bytes or framing_bytes > MAX_HEAD_BYTES:
                    return
                if not (data := receive()):
                    self.is_complete, self.keep_alive = self._is_delimited_by_eof(), False
                    return
        except HttpParserError:
            self.keep_alive = False
        finally:
            # The parser refers to this object, and the cycle would keep the body in memory until a full collection.
            del self._parser

    def on_message_begin(self) -> None:
        """Reject data that follows the response."""
        if self._in_body:
            raise InvalidResponseError

    def on_header(self, name: bytes, value: bytes) -> None:
        """Store a header. Trailers are ignored."""
        if not self._in_body:
            self.header_pairs.append((name.decode("latin-1").lower(), value.strip().decode("latin-1")))

    def on_headers_complete(self) -> None:
        """Record whether the connection stays open, which the parser forgets at the end of the response."""
        self._in_body, self.keep_alive = True, self._parser.should_keep_alive()

    def on_body(self, data: bytes) -> None:
        """Store a part of the body."""
        self.body += data

    def on_message_complete(self) -> None:
        """Record the end of the response."""
        self.is_complete = True

    def _is_delimited_by_eof(self) -> bool:
        return not any(name in {"content-length", "transfer-encoding"} for name, _ in self.header_pairs)


def read_response_head(receive: Receive) -> IncomingResponse:
    """Read up to the end of the final response's headers, skipping informational (1xx) responses."""
    data = b""
    while True:
        head, data = _split_head(data, receive)
        try:
            response = IncomingResponse(head, data)
        except InvalidResponseError:
            response = IncomingResponse(_merge_content_lengths(head), data)
        if response.status >= 200:
            # llhttp reports a Transfer-Encoding that it does not recognize as a body that ends with the connection.
            return response if response.keep_alive else _repair_framing(response, data)
        if response.status < 100 or response.status == 101:
            raise InvalidResponseError(f"unexpected status {response.status}")
        response.skip_body()


def _split_head(data: bytes, receive: Receive) -> tuple[bytes, bytes]:
    """Receive until ``data`` contains an empty line, and split it there."""
    searched_bytes = 0
    while b"HTTP/".startswith(data[:5]):
        if end := _END_OF_HEAD.search(data, searched_bytes):
            return data[: end.end()], data[end.end() :]
        if len(data) > MAX_HEAD_BYTES:
            raise InvalidResponseError(f"the headers are larger than {MAX_HEAD_BYTES // 1024} KiB")
        if not (received := receive()):
            raise NoResponseError
        searched_bytes = max(0, len(data) - 2)
        data += received
    raise InvalidResponseError("it does not begin with a status line")


def _repair_framing(response: IncomingResponse, unparsed: bytes) -> IncomingResponse:
    """Reduce an unusual ``Transfer-Encoding`` to ``chunked`` or nothing, because the server may never disconnect."""
    codings = b",".join(_TRANSFER_ENCODING.findall(response.head)).lower()
    if codings in {b"", b" chunked\r"}:
        return response
    response.skip_body()
    status_line, _, headers = _TRANSFER_ENCODING.sub(b"", response.head).partition(b"\n")
    framing = b"Transfer-Encoding: chunked\r\n" if b"chunked" in codings else b""
    repaired = IncomingResponse(b"%b\n%b%b" % (status_line, framing, headers), unparsed)
    repaired.keep_alive = False
    return repaired


def _merge_content_lengths(head: bytes) -> bytes:
    """Reduce a repeated ``Content-Length`` to one, which RFC 9110 allows if the values agree and llhttp rejects."""
    lengths = {length.strip() for value in _CONTENT_LENGTH.findall(head) for length in value.split(b",")}
    if len(lengths) != 1:
        return head
    status_line, _, headers = _CONTENT_LENGTH.sub(b"", head).partition(b"\n")
    return b"%b\nContent-Length: %b\r\n%b" % (status_line, lengths.pop(), headers)
