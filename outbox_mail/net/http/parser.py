"""Reads an HTTP/1.1 response within size limits, using llhttp (the parser of Node.js) through httptools."""

import re
from collections.abc import Callable, Iterator
from typing import Final

from httptools import HttpParserError, HttpParserUpgrade, HttpResponseParser

from outbox_mail.net.http.request import HTTP_TOKEN
from outbox_mail.text import make_printable

MAX_HEAD_BYTES: Final = 102_400
"""The limit for the status line and headers, and for the chunk framing and trailers between two parts of a body."""

_END_OF_HEAD: Final = re.compile(rb"\n\r?\n")
_STATUS_LINE: Final = re.compile(rb"HTTP/(?P<version>\d\.\d)[ \t]+(?P<status>\d{3})(?=\s)(?P<reason>.*)")
_FRAMING_HEADERS: Final = frozenset({"content-length", "transfer-encoding"})
_FOLD: Final = re.compile(rb"\r?\n[ \t]+")
_CONTROL_CHARACTER: Final = re.compile(rb"[\x00-\x08\x0a-\x1f\x7f]")
_LENGTH: Final = re.compile(rb"\+?\d{1,18}")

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
        self.has_all_headers = True
        self.has_readable_body = True
        """Whether the start and the end of the body can be found."""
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
            if not self.has_readable_body:
                self.is_complete = False
                return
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
        except HttpParserError, HttpParserUpgrade:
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
        return not any(name in _FRAMING_HEADERS for name, _ in self.header_pairs)


def read_response_head(receive: Receive) -> IncomingResponse:
    """Read up to the end of the final response's headers, skipping informational (1xx) responses.

    Once a 2xx status line has arrived, a response is returned whatever follows. An error would make the caller send a
    message again that the server has accepted.
    """
    data = b""
    while True:
        head, unparsed = _receive_head(data, receive)
        if unparsed is None:
            response = _parse_repaired(head, b"")
            response.has_all_headers = response.has_readable_body = False
            return response
        response = _parse(head, unparsed)
        if response.status >= 200:
            return response
        if response.status < 100 or response.status == 101:
            raise InvalidResponseError(f"unexpected status {response.status}")
        response.skip_body()
        data = unparsed


def _receive_head(data: bytes, receive: Receive) -> tuple[bytes, bytes | None]:
    """Receive until ``data`` contains an empty line, and return the bytes before and after it.

    If the headers of a 2xx response do not end, return their complete lines and None.
    """
    searched_bytes = 0
    error: Exception
    while True:
        head = data.lstrip()
        if not b"HTTP/".startswith(head[:5]):
            raise InvalidResponseError("it does not begin with a status line")
        if end := _END_OF_HEAD.search(head, searched_bytes):
            return head[: end.end()], head[end.end() :]
        if len(data) > MAX_HEAD_BYTES:
            error = InvalidResponseError(f"the headers are larger than {MAX_HEAD_BYTES // 1024} KiB")
            break
        try:
            received = receive()
        except OSError as lost:
            error = lost
            break
        if not received:
            error = NoResponseError()
            break
        searched_bytes = max(0, len(head) - 2)
        data += received
    status_line = _STATUS_LINE.match(head)
    if status_line is None or not status_line["status"].startswith(b"2"):
        raise error
    return head[: max(status_line.end(), head.rfind(b"\n"))], None


def _parse(head: bytes, unparsed: bytes) -> IncomingResponse:
    try:
        response = IncomingResponse(head, unparsed)
    except InvalidResponseError:
        return _parse_repaired(head, unparsed)
    if _has_regular_framing(response):
        return response
    response.skip_body()
    return _parse_repaired(head, unparsed)


def _has_regular_framing(response: IncomingResponse) -> bool:
    """Return whether the headers leave no doubt about where the response ends."""
    framing = [(name, value) for name, value in response.header_pairs if name.strip() in _FRAMING_HEADERS]
    if not framing:
        return True
    if len(framing) > 1:
        return False
    [(name, value)] = framing
    if name == "content-length":
        # Some servers send a body with a 204, and it could arrive after the next request.
        return response.status != 204 or value == "0"
    # llhttp treats a value that it does not recognize as a body that ends with the connection.
    return name == "transfer-encoding" and value == "chunked" and response.keep_alive and response.status != 204


def _parse_repaired(head: bytes, unparsed: bytes) -> IncomingResponse:
    """Rewrite an irregular status line and headers in standard form, and parse them. The connection is not reused."""
    first_line, _, header_lines = head.partition(b"\n")
    status_line = _STATUS_LINE.match(first_line + b"\n")
    if status_line is None:
        raise InvalidResponseError("the status line is malformed")
    reason = _CONTROL_CHARACTER.sub(b" ", status_line["reason"]).strip()
    lines = [b"HTTP/%b %b %b" % (status_line["version"], status_line["status"], reason)]
    lengths: set[bytes] = set()
    is_chunked = False
    will_close = status_line["version"] == b"1.0"
    for name, value in _split_headers(header_lines):
        if name.lower() == b"content-length":
            lengths.update(length.strip() for length in value.split(b","))
        elif name.lower() == b"transfer-encoding":
            is_chunked = is_chunked or b"chunked" in value.lower()
        else:
            lines.append(b"%b: %b" % (name, value))
            if name.lower() == b"connection":
                will_close = b"close" in value.lower()

    has_readable_body = True
    if is_chunked:
        lines.append(b"Transfer-Encoding: chunked")
    elif len(lengths) == 1 and all(map(_LENGTH.fullmatch, lengths)):
        lines.append(b"Content-Length: %d" % int(lengths.pop()))
    elif lengths:
        # Only a disconnect can end this body, and waiting for one could take until the deadline.
        has_readable_body = will_close or status_line["status"] == b"204"
    response = IncomingResponse(b"\r\n".join([*lines, b"", b""]), unparsed)
    response.keep_alive = False
    response.has_readable_body = has_readable_body
    return response


def _split_headers(header_lines: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield the name and value of each header, and skip the lines that are not headers."""
    for line in _FOLD.sub(b" ", header_lines).split(b"\n"):
        name, colon, value = line.partition(b":")
        name = name.strip()
        if colon and HTTP_TOKEN.fullmatch(name.decode("latin-1")):
            yield name, _CONTROL_CHARACTER.sub(b" ", value).strip()
