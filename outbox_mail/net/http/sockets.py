"""Connections for the HTTP client. One deadline applies to a whole request, instead of a timeout to each operation."""

import re
import ssl
from typing import Final

from outbox_mail.errors import ErrorClass, FailureScope, ProviderError, build_setup_error
from outbox_mail.net.http.request import Origin, Request
from outbox_mail.net.tcp import AddressFilter, DeadlineSocket, TcpConnectError, describe_os_error, open_tcp_connection
from outbox_mail.outbox.deliver.provider import Deadline

_SEND_BYTES: Final = 262_144
_RECEIVE_BYTES: Final = 65_536
_CERTIFICATE_ALERT: Final = re.compile("ALERT_.*(CERTIFICATE|UNKNOWN_CA|ACCESS_DENIED|DECRYPT_ERROR)")


class DeadlineStream:
    """A connection whose operations raise ``TimeoutError`` at ``deadline``, and ``OSError`` if it is lost."""

    def __init__(self, server: Origin, deadline: Deadline, connect_seconds: float, choose: AddressFilter) -> None:
        """Open a TCP connection.

        Raises ``ProviderError`` on failure. The error class is OPERATOR for an unknown host, and UNAVAILABLE
        otherwise.
        """
        self.deadline = deadline
        """The deadline of the current request."""
        seconds = min(deadline.remaining_seconds(), connect_seconds)
        try:
            connected = open_tcp_connection(server.host, server.port, Deadline.after(seconds), choose)
        except TcpConnectError as error:
            raise ProviderError(
                "http_host_unknown" if error.host_unknown else "http_connect_failed",
                str(error),
                error_class=ErrorClass.OPERATOR if error.host_unknown else ErrorClass.UNAVAILABLE,
                reach=FailureScope.ALL,
            ) from None
        self._socket = DeadlineSocket(connected)

    def send(self, request: Request) -> None:
        """Write the whole request. The headers share a system call and a packet with the start of the body."""
        self._socket.send(request.head + request.body[:_SEND_BYTES], self._check_deadline)
        if len(request.body) > _SEND_BYTES:
            self._socket.send(memoryview(request.body)[_SEND_BYTES:], self._check_deadline)

    def receive(self) -> bytes:
        """Return the next bytes from the server. An empty result means EOF."""
        try:
            return self._socket.receive(_RECEIVE_BYTES, self._check_deadline)
        except ssl.SSLError as error:
            # With TLS 1.3, the server's verdict on the client certificate arrives after the handshake.
            _check_certificate_alert(error)
            raise

    def start_tls(self, context: ssl.SSLContext, host: str) -> None:
        """Perform the TLS handshake. Raises ``ProviderError`` if the certificate or the negotiation is at fault."""
        context.set_alpn_protocols(["http/1.1"])
        try:
            self._socket.start_tls(context, host, self._check_deadline())
        except ssl.SSLEOFError, ssl.SSLZeroReturnError:
            raise
        except ssl.SSLCertVerificationError as error:
            raise build_setup_error(
                "http_tls_certificate",
                f"the certificate of {host} was not accepted: {error.verify_message}. Check the system "
                "clock and trust store, or pass the CA certificate as ca_file",
            ) from None
        except ssl.SSLError as error:
            _check_certificate_alert(error)
            raise build_setup_error(
                "http_tls_failed",
                f"TLS negotiation with {host} failed ({describe_os_error(error)}). Check that the server "
                "accepts HTTPS on this port, and whether it requires a client certificate (client_cert)",
            ) from None

    def is_open_and_idle(self) -> bool:
        """Return whether the server has neither closed the idle connection nor written to it."""
        return self._socket.is_open_and_idle()

    def close(self) -> None:
        """Close the socket without sending anything. Safe to call twice or in a forked child."""
        self._socket.close()

    def _check_deadline(self) -> float:
        remaining = self.deadline.remaining_seconds()
        if remaining <= 0:
            raise TimeoutError
        return remaining


def _check_certificate_alert(error: ssl.SSLError) -> None:
    if _CERTIFICATE_ALERT.search(describe_os_error(error)):
        raise build_setup_error(
            "http_tls_failed",
            f"the server requires a valid client certificate ({describe_os_error(error)}). Set client_cert to a "
            "certificate that the server trusts",
        ) from None
