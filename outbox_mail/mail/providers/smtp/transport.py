"""Bytes to and from one SMTP server, under a deadline that no server can stretch."""

from __future__ import annotations

import socket
import ssl
from enum import Enum
from typing import Final

from outbox_mail.errors import ErrorClass, ProviderError, Reach
from outbox_mail.mail.providers.base import Deadline
from outbox_mail.mail.providers.response_redaction import EchoFilter
from outbox_mail.mail.providers.smtp.replies import Reply
from outbox_mail.net.tcp import DialError, TimedSocket, dial, reason_of

_MAX_LINE_BYTES: Final = 4096
"""RFC 5321 §4.5.3.1.5 says 512; servers in the wild write more."""
_MAX_LINES: Final = 128
_RECEIVE_BYTES: Final = 16384


class Trouble(Enum):
    """Why talking failed."""

    TIMEOUT = "timeout"
    LOST = "smtp_connection_lost"
    GARBAGE = "smtp_protocol_error"


class WireError(Exception):
    """The connection is of no use any more. What that means for a mail depends on how far it had come."""

    def __init__(self, trouble: Trouble, text: str, reply: Reply | None = None) -> None:
        super().__init__(text)
        self.trouble = trouble
        self.reply = reply
        """The server's parting words, if it had any."""


class Wire:
    """One connection. Each wait is as long as the deadline has left, at most."""

    __slots__ = ("_buffer", "_socket", "deadline", "echoes")

    def __init__(self, connected: socket.socket, deadline: Deadline) -> None:
        self._socket = TimedSocket(connected)
        self._buffer = bytearray()
        self.deadline = deadline
        self.echoes = EchoFilter()

    def write(self, data: bytes) -> None:
        """Hand all of ``data`` to the kernel. A ``WireError`` means that some of its end was not handed over."""
        try:
            self._socket.send(data, self._left_to_send)
        except OSError as error:
            raise WireError(Trouble.LOST, f"the connection broke while sending ({reason_of(error)})") from None

    def read_reply(self) -> Reply:
        """One reply of one or more lines, bounded in lines and in their length."""
        lines: list[bytes] = []
        first = b""
        while True:
            line = self._read_line()
            code, mark = line[:3], line[3:4]
            if not (code.isdigit() and b"200" <= code <= b"599" and mark in (b" ", b"-", b"")):
                raise WireError(Trouble.GARBAGE, "the server answered with something that is no SMTP reply")
            first = first or code
            if code != first or len(lines) == _MAX_LINES:
                raise WireError(Trouble.GARBAGE, "the server's reply has lines without end, or with different codes")
            lines.append(line[4:])
            if mark != b"-":
                return Reply(int(code), b"\n".join(lines), self.echoes)

    def is_quiet(self) -> bool:
        """Whether an idle connection is still open with nothing to read: no end of file, no parting 421."""
        return not self._buffer and self._socket.is_quiet()

    def start_tls(self, context: ssl.SSLContext, host: str) -> None:
        """Shake hands. What the server sent in the clear behind its reply to STARTTLS is refused, never read as TLS's.

        Raises ``ProviderError``: operator for a certificate or protocol that doesn't fit, transient else.
        """
        if self._buffer:
            raise WireError(Trouble.GARBAGE, "the server sent more than its reply before TLS began")
        try:
            self._socket.start_tls(context, host, self._left("the send deadline passed"))
        except TimeoutError:
            raise WireError(Trouble.TIMEOUT, "the TLS handshake did not end before the deadline") from None
        except (ssl.SSLEOFError, ssl.SSLZeroReturnError) as error:
            raise WireError(Trouble.LOST, f"the server left the TLS handshake ({reason_of(error)})") from None
        except ssl.SSLCertVerificationError as error:
            raise ProviderError(
                "smtp_tls_certificate",
                f"the certificate of {host} was not accepted: {error.verify_message}. Name the server as its "
                "certificate does, or give the authority's certificate as ?ca_file=…",
                error_class=ErrorClass.OPERATOR,
                reach=Reach.ALL,
            ) from None
        except ssl.SSLError as error:
            raise ProviderError(
                "smtp_tls_failed",
                f"{host} and this client found no common TLS ({reason_of(error)}). smtps:// is for servers that speak "
                "TLS from the first byte (port 465), smtp:// for those that offer STARTTLS",
                error_class=ErrorClass.OPERATOR,
                reach=Reach.ALL,
            ) from None
        except OSError as error:
            raise WireError(Trouble.LOST, f"the connection broke in the TLS handshake ({reason_of(error)})") from None

    def local_address(self) -> str:
        """This end's address as the literal of RFC 5321 §4.1.3."""
        address = self._socket.socket.getsockname()[0].partition("%")[0]
        return f"[IPv6:{address}]" if ":" in address else f"[{address}]"

    def close(self) -> None:
        """Close the socket without a word. Safe to call twice, and in a forked child."""
        self._socket.close()

    def _read_line(self) -> bytes:
        searched = 0
        while (end := self._buffer.find(b"\n", searched)) < 0:
            searched = len(self._buffer)
            if searched > _MAX_LINE_BYTES:
                raise WireError(Trouble.GARBAGE, "the server's reply line has no end")
            self._receive()
        line = bytes(self._buffer[:end]).removesuffix(b"\r")
        del self._buffer[: end + 1]
        if len(line) > _MAX_LINE_BYTES:
            raise WireError(Trouble.GARBAGE, "the server's reply line is too long")
        return line

    def _receive(self) -> None:
        try:
            received = self._socket.receive(_RECEIVE_BYTES, self._left_to_receive)
        except OSError as error:
            raise WireError(Trouble.LOST, f"the connection broke ({reason_of(error)})") from None
        if not received:
            raise WireError(Trouble.LOST, "the server closed the connection")
        self._buffer += received

    def _left_to_send(self) -> float:
        return self._left("the server took no more data until the deadline")

    def _left_to_receive(self) -> float:
        return self._left("the server did not answer before the deadline")

    def _left(self, late: str) -> float:
        left = self.deadline.remaining_seconds()
        if left <= 0:
            raise WireError(Trouble.TIMEOUT, late)
        return left


def connect(host: str, port: int, deadline: Deadline) -> Wire:
    """Connect to the first address of ``host`` that answers; each gets its share of the time, so none eats it all.

    Raises ``ProviderError``: unavailable, or operator where the name does not exist.
    """
    try:
        return Wire(dial(host, port, deadline), deadline)
    except DialError as error:
        raise ProviderError(
            "smtp_host_unknown" if error.host_unknown else "smtp_connect_failed",
            str(error),
            error_class=ErrorClass.OPERATOR if error.host_unknown else ErrorClass.UNAVAILABLE,
            reach=Reach.ALL,
        ) from None
