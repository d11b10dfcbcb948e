"""SMTP and HTTP servers in place of the service's sockets. They know the true cause of every failure."""

import re
import threading
from base64 import b64decode
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import NamedTuple

from outbox_mail.events.destinations.api.destination import ApiDestination
from outbox_mail.net.tcp import TcpConnectError
from tests.system.simulation.accounts import Tenants
from tests.system.simulation.clock import Killed
from tests.system.simulation.limits import Limits
from tests.system.simulation.replies import REVOKED_TOKEN, WRONG_PASSWORD, Reply
from tests.system.simulation.scenarios import (
    DESTINATIONS,
    FALLBACK,
    MAIL_SERVERS,
    MARKET,
    MARKET_ACCOUNTS,
    MARKETING,
    PRIMARY,
)

_SERVERS = (PRIMARY, FALLBACK, MARKETING, *DESTINATIONS, MARKET, *MAIL_SERVERS.values())
PORTS = {name: port for port, name in enumerate(_SERVERS, start=1)}
LATENCY_SECONDS = 0.02
_SLOW_SECONDS = 25


def post_event(event, client):
    """The function of an API destination."""
    client.post("orders", json=event.data).raise_for_status()


@dataclass
class Call:
    """What a provider saw of one try to send a message."""

    provider: str
    message: int
    started_at: float
    ended_at: float = 0.0
    reply: Reply | None = None
    """The last failure in this call, if any."""
    caused_by_provider: bool = False
    received: list[str] = field(default_factory=list)
    """The recipients who got the message: "to" and "bcc"."""
    killed: bool = False
    is_over_limit: bool = False
    """Whether the provider refused the message only because of a ``Limit``."""
    reset_seconds: int = 0
    """The wait that the response's headers announced, if no requests remained."""
    issuers: set[str] = field(default_factory=set)
    """The providers that issued the passwords and tokens with which the call was made."""

    @property
    def is_confirmed(self):
        """Whether the service learned that the message was accepted."""
        is_lost = self.reply is not None and self.reply.step in {"LOST", "STUCK"}
        return bool(self.received) and not is_lost and not self.killed


class Refusal(NamedTuple):
    """A connection that was refused because of the SMTP server's limit."""

    message: int
    at: float


class Network:
    def __init__(self, scenario, clock):
        self.scenario, self.clock, self.calls = scenario, clock, []
        self.refusals = []
        self.limits = Limits(scenario, clock)
        self.tenants = Tenants(scenario, clock, PORTS)
        self._used = Counter()
        self._limited_connections = []
        self._thread = threading.local()

    def install(self, patch):
        self.tenants.install(patch)
        for module in ("outbox_mail.mail.providers.smtp.transport", "outbox_mail.net.http.sockets"):
            patch.setattr(f"{module}.open_tcp_connection", self._connect)
            patch.setattr(f"{module}.DeadlineSocket", lambda connection: connection)
        classify = ApiDestination._classify_failure

        # The destination catches every exception of its function, but could not catch the death of its process.
        def classify_unless_killed(destination, event, error, *arguments):
            if isinstance(error, Killed):
                raise error
            return classify(destination, event, error, *arguments)

        patch.setattr(ApiDestination, "_classify_failure", classify_unless_killed)

    def begin_delivery(self, message):
        """Attribute this thread's traffic to a message. Return its calls by provider, which fill as they are made."""
        self._thread.message, self._thread.calls = message, {}
        return self._thread.calls

    def get_call(self, provider):
        calls = self._thread.calls
        if provider not in calls:
            calls[provider] = Call(provider, self._thread.message, self.clock.now)
            self.calls.append(calls[provider])
        calls[provider].ended_at = self.clock.now
        return calls[provider]

    def get_market_account(self):
        """Return the provider that stands for the current message's account at the market."""
        return MARKET_ACCOUNTS[self.scenario.messages[self._thread.message].account]

    def check_password(self, provider, password, rejection):
        """Record the use of a password or token. Return the rejection unless it is the provider's current one."""
        call = self.get_call(provider)
        call.issuers.add(password.partition(".")[0])
        if password == self.tenants.get_required_password(provider):
            return None
        call.reply, call.caused_by_provider = rejection, True
        return rejection

    def find_fault(self, provider):
        now = self.clock.now
        return next((f for f in self.scenario.faults if f.provider == provider and 0 <= now - f.at < f.seconds), None)

    def find_failure(self, provider, *steps, recipient="to"):
        """Return the failure that the current message meets at one of these steps, and record it."""
        call, fault = self.get_call(provider), self.find_fault(provider)
        message = self.scenario.messages[call.message]
        if fault and fault.reply.step in steps and not (fault.spares_bcc and recipient == "bcc"):
            window = (fault, (self.clock.now - fault.at) // fault.window_seconds)
            self._used[window] += 1
            if self._used[window] > fault.allowance:
                call.reply, call.caused_by_provider = fault.reply, True
                return fault.reply
        rejection = message.rejection
        if (
            rejection
            and rejection.step in steps
            and (rejection.step != "RCPT" or recipient == message.rejected_recipient)
        ):
            call.reply = rejection
            return rejection
        return None

    def _connect(self, host, port, _deadline, *_):
        [provider] = [name for name in PORTS if PORTS[name] == port]
        if provider == MARKET:
            return _MarketConnection(self, self.get_market_account())
        if provider != PRIMARY or not self.scenario.connection_limit:
            return self._open_connection(provider, host, port)
        self._limited_connections = [each for each in self._limited_connections if each.is_counted]
        if len(self._limited_connections) >= self.scenario.connection_limit:
            self.refusals.append(Refusal(self._thread.message, self.clock.now))
            return _RefusedConnection(self.clock)
        # The connection counts from now, although the handshake takes time.
        self._limited_connections.append(handshake := SimpleNamespace(is_counted=True))
        try:
            connection = self._open_connection(provider, host, port)
        finally:
            handshake.is_counted = False
        self._limited_connections.append(connection)
        return connection

    def _open_connection(self, provider, host, port):
        self.get_call(provider)
        self.clock.sleep(0.001)
        if self.find_failure(provider, "CONNECT"):
            raise TcpConnectError(f"could not connect to {host}:{port} (Connection refused)")
        is_smtp = self.scenario.get_protocol(provider) == "smtp"
        return (_SmtpConnection if is_smtp else _HttpConnection)(self, provider)


class _RefusedConnection:
    """A connection over the SMTP server's limit. It is not a call, because the server never sees the message."""

    socket = SimpleNamespace(getsockname=lambda: ("127.0.0.1", 0))

    def __init__(self, clock):
        self._clock = clock

    def send(self, _data, _remaining):
        pass

    def receive(self, _max_bytes, _remaining):
        self._clock.sleep(LATENCY_SECONDS)
        return b"421 4.7.0 Error: too many connections from 127.0.0.1\r\n"

    def close(self):
        pass


class _Connection:
    """The client's end of a connection, with the interface of ``DeadlineSocket``."""

    socket = SimpleNamespace(getsockname=lambda: ("127.0.0.1", 0))

    def __init__(self, network, provider):
        self._network, self._provider, self._clock = network, provider, network.clock
        self._input = self._output = b""
        self._ready_at, self.is_closed = 0.0, False

    def send(self, data, remaining):
        remaining()
        self._input += bytes(data)
        while not self.is_closed and self._ready_at != float("inf") and self._read_request():
            pass

    def send_without_waiting(self, data):
        with suppress(OSError):
            self.send(data, lambda: 1.0)

    def receive(self, max_bytes, remaining):
        while self._clock.now < self._ready_at:
            self._clock.sleep(min(self._ready_at - self._clock.now, remaining()))
            self._network.get_call(self._provider)
        data, self._output = self._output[:max_bytes], self._output[max_bytes:]
        return data

    @property
    def is_counted(self):
        """Whether the connection counts against the server's limit. One that will be lost does until it is."""
        return not self.is_closed or self._clock.now < self._ready_at < float("inf")

    def is_open_and_idle(self):
        fault = self._network.find_fault(self._provider)
        return not (self.is_closed or self._output or (fault and fault.reply.is_connection_failure))

    def close(self):
        self.is_closed = True

    def _accept_or_fail(self, step, recipients):
        """Handle a complete message. Return the rejection to send, if any."""
        if refusal := self._network.limits.admit(self._provider, self):
            call = self._network.get_call(self._provider)
            call.reply, call.caused_by_provider, call.is_over_limit = refusal, True, True
            self._ready_at = self._clock.now + LATENCY_SECONDS
            return refusal
        failure = self._network.find_failure(self._provider, step, "LOST", "SLOW")
        is_destination = self._provider in (*DESTINATIONS, *MARKET_ACCOUNTS.values())
        seconds = LATENCY_SECONDS if is_destination else self._network.scenario.email_seconds
        self._ready_at = self._clock.now + (_SLOW_SECONDS if failure == Reply("SLOW") else seconds)
        if failure and failure.step == step:
            return failure
        self._network.get_call(self._provider).received += recipients
        self.is_closed = failure == Reply("LOST")
        return None

    def _hangs(self):
        if hangs := self._network.find_failure(self._provider, "HANG"):
            self._ready_at = float("inf")
        return hangs


class _SmtpConnection(_Connection):
    def __init__(self, network, provider):
        super().__init__(network, provider)
        self._recipients, self._has_sender, self._in_body = [], False, False
        self._password = ""
        self._answer(network.find_failure(provider, "GREETING"), "220 Ready")

    def _answer(self, failure, success):
        if not self.is_closed:
            self._output += (f"{failure.code} {failure.text}" if failure else success).encode() + b"\r\n"
        if failure:
            self._ready_at = self._clock.now + LATENCY_SECONDS
            self.is_closed = failure.code == 421 or failure.is_connection_failure

    def _read_request(self):
        line, found, rest = self._input.partition(b"\r\n.\r\n" if self._in_body else b"\r\n")
        if not found:
            return False
        self._input, command = rest, line[:4].decode()
        if self._in_body:
            self._in_body = False
            self._answer(self._accept_or_fail("DATA", self._recipients), "250 2.0.0 Ok")
        elif command == "MAIL" and not self._hangs():
            failure = self._check_login() or self._network.find_failure(self._provider, "MAIL")
            self._recipients, self._has_sender = [], not failure
            self._answer(failure, "250 Ok")
        elif command == "RCPT" and self._has_sender:
            recipient = "bcc" if b"<bcc" in line else "to"
            failure = self._network.find_failure(self._provider, "RCPT", recipient=recipient)
            self._recipients += [] if failure else [recipient]
            self._answer(failure, "250 Ok")
        elif command in {"RCPT", "DATA"}:
            self._in_body = command == "DATA" and bool(self._recipients)
            self._answer(None, "354 Go on" if self._in_body else "503 5.5.1 Out of sequence")
        elif command != "MAIL":
            self._answer_session_command(command, line)
        return True

    def _answer_session_command(self, command, line):
        if command == "EHLO":
            self._answer(None, "250-simulation\r\n250-AUTH PLAIN\r\n250 PIPELINING")
        elif command == "AUTH":
            self._password = b64decode(line.split()[-1]).decode().rpartition("\0")[2]
            self._answer(self._check_login(), "235 2.7.0 Ok")
        else:
            self._answer(None, "250 Ok")

    def _check_login(self):
        if self._password or self._provider in MAIL_SERVERS.values():
            return self._network.check_password(self._provider, self._password, WRONG_PASSWORD)
        return None

    def is_open_and_idle(self):
        # A server ends its sessions when their password changes.
        is_current = self._password in {"", self._network.tenants.get_required_password(self._provider)}
        return is_current and super().is_open_and_idle()


class _HttpConnection(_Connection):
    def _read_request(self):
        head, found, body = self._input.partition(b"\r\n\r\n")
        if not found or len(body) < int(re.search(rb"(?i)content-length: (\d+)", head)[1]) or self._hangs():
            return False
        self._input = b""
        if self._network.find_failure(self._provider, "STUCK"):
            fault = self._network.find_fault(self._provider)
            self._clock.sleep(fault.at + fault.seconds - self._clock.now)
        reply = self._check_token(head) or self._accept_or_fail(
            "HTTP", ["to", "bcc"] if b'"bcc"' in body.lower() else ["to"]
        )
        reply = reply or Reply("HTTP", 200, '{"ErrorCode": 0, "MessageID": "accepted", "id": "accepted"}')
        headers = self._network.limits.get_headers(self._provider)
        if headers.get("ratelimit-remaining") == 0:
            self._network.get_call(self._provider).reset_seconds = headers["ratelimit-reset"]
        if reply.retry_after_seconds:
            headers["Retry-After"] = reply.retry_after_seconds
        header = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
        if not self.is_closed:
            head = f"HTTP/1.1 {reply.code} Reply\r\n{header}Content-Length: {len(reply.text)}\r\n\r\n"
            self._output = (head + reply.text).encode()
        return False

    def _check_token(self, _head):
        return None


class _MarketConnection(_HttpConnection):
    """Accounts share the connections to the market, so each request may be for another of them."""

    def send(self, data, remaining):
        self._provider = self._network.get_market_account()
        super().send(data, remaining)

    def _check_token(self, head):
        self._ready_at = self._clock.now + LATENCY_SECONDS
        token = re.search(r"(?i)authorization: Bearer (\S+)", head.decode())
        return self._network.check_password(self._provider, token[1] if token else "", REVOKED_TOKEN)
