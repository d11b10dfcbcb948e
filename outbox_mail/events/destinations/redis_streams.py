"""The Redis Streams destination, which also works with Valkey."""

from collections.abc import Mapping
from typing import Any, ClassVar, Final, Self

import redis
from redis._parsers import _RESP2Parser

from outbox_mail.config.toml_table import TomlKeys
from outbox_mail.errors import ConfigurationError, ErrorClass, FailureScope, ProviderError
from outbox_mail.events import cloudevents
from outbox_mail.events.destinations.base import DestinationCapabilities
from outbox_mail.events.destinations.connections import (
    BrokerAddress,
    BrokerSessionPool,
    BrokerSocket,
    build_trace_headers,
    make_connect_error,
    make_connection_lost_error,
    make_too_large_error,
)
from outbox_mail.events.event import OutgoingEvent
from outbox_mail.outbox.deliver.pre_send_errors import translate_pre_send_errors
from outbox_mail.outbox.deliver.provider import Deadline, SendResult
from outbox_mail.text import make_printable

_TEMPORARY_ERRORS: Final = frozenset(
    "OOM LOADING READONLY MASTERDOWN CLUSTERDOWN TRYAGAIN MISCONF NOREPLICAS BUSY".split()  # noqa: SIM905 - more compact
)
"""Error prefixes for temporary conditions, such as low memory, a restart or a failover."""
_LOGIN_ERRORS: Final = frozenset({"NOAUTH", "DENIED"})
"""Error prefixes with which a server refuses the client. Without a password, they arrive in response to XADD."""
_CLIENT_LIMIT_MESSAGE: Final = "max number of clients"


class RedisStreamDestination:
    """Appends events to a Redis stream.

    Each entry has the fields ``id``, ``type`` and ``subject``, and an ``event`` field that holds the CloudEvents
    JSON. An event that was emitted inside a trace also has a ``traceparent`` field.
    """

    capabilities: ClassVar = DestinationCapabilities()

    def __init__(self, address: BrokerAddress, stream: str, *, max_length: int | None = None) -> None:
        """Configure the destination without connecting.

        If ``max_length`` is set, Redis trims the stream to about that many entries, even if the oldest entries have
        not been read.
        """
        trim = ("MAXLEN", "~", str(max_length)) if max_length else ()
        self._add = ("XADD", stream, *trim, "*")
        self._sessions = BrokerSessionPool(lambda deadline: _RedisSession(address, deadline))

    @classmethod
    def from_table(cls, name: str, table: Mapping[str, Any], environment: Mapping[str, str]) -> Self:  # noqa: ARG003
        """Create the destination from its TOML table in the destinations file.

        The supported keys are ``url``, ``password``, ``ca_file``, ``stream`` and ``max_length``.
        """
        keys = TomlKeys(table, environment)
        address = BrokerAddress.from_toml_keys(keys, port=6379, tls_port=6379)
        if address.path and not address.path.isdecimal():
            raise ConfigurationError("url: the path must be a database number or empty, as in redis://host:6379/0")
        stream = keys.text("stream")
        max_length = int(keys.number("max_length", 0, lowest=0, highest=10**12))
        keys.reject_unknown()
        return cls(address, stream, max_length=max_length or None)

    def send(self, event: OutgoingEvent, deadline: Deadline) -> SendResult:
        """Append the event to the stream."""
        deadline.check_remaining("before the event was added")
        with translate_pre_send_errors():
            subject, body = cloudevents.format_subject(event.entity), cloudevents.serialize_cloudevent(event)
            trace = [part for header in build_trace_headers(event).items() for part in header]
        account = ("account", event.owner) if event.owner else ()
        fields = ("id", str(event.id), "type", event.type, "subject", subject, *account, "event", body)
        with self._sessions.acquire(deadline) as session:
            entry = session.add_stream_entry(*self._add, *fields, *trace)
        return SendResult.all_accepted(event.recipients, entry)

    def close(self) -> None:
        """Close idle connections."""
        self._sessions.close()


class _RedisSession:
    """An authenticated Redis connection."""

    def __init__(self, address: BrokerAddress, deadline: Deadline) -> None:
        self.socket = BrokerSocket(address, deadline)
        self.is_idle = False
        self._connection: Any = _RedisSocketConnection(
            self.socket,
            host=address.host,
            port=address.port,
            username=address.user,
            password=address.password,
            db=int(address.path or 0),
            # The socket wrapper enforces the deadline.
            socket_timeout=None,
            protocol=2,
            # The faster C parser requires a real socket.
            parser_class=_RESP2Parser,
        )
        try:
            self._connection.connect()  # type: ignore[no-untyped-call]
        except redis.RedisError as error:
            server_error = _classify_error(error)
            reason = str(server_error or f"cannot connect to {address.host} ({error})")
            operator = server_error is not None and server_error.error_class is ErrorClass.OPERATOR
            raise make_connect_error(reason, operator=operator) from None

    def add_stream_entry(self, *command: str | bytes) -> str:
        """Run the XADD command and return the id of the new stream entry. Raises ``ProviderError`` on failure."""
        self.is_idle = False
        with translate_pre_send_errors():
            try:
                # Unlike send_command(), this leaves the socket open after a failure, so that a response can be read.
                for chunk in self._connection.pack_command(*command):
                    self.socket.sendall(chunk)
            except OSError as error:
                raise self._classify_write_failure(error) from None
        try:
            response = self._connection.read_response()
        except redis.RedisError as error:
            raise _classify_error(error) or ProviderError(
                "outcome_unknown",
                f"the server may have accepted the event, but sent no response ({make_printable(str(error))})",
                error_class=ErrorClass.UNKNOWN,
            ) from None
        self.is_idle = True
        return str(response, "utf-8", "replace")

    def _classify_write_failure(self, error: OSError) -> ProviderError:
        """Return the server's reason for disconnecting during a command, such as its size limit, if it gave one."""
        try:
            self._connection.read_response()
        except redis.RedisError as response:
            if server_error := _classify_error(response):
                return server_error
        return make_connection_lost_error(str(error))

    def is_reusable(self) -> bool:
        """Return whether this idle connection can be reused.

        If it has unread data, the server is assumed to be closing the connection.
        """
        try:
            return not self._connection.can_read()
        except redis.RedisError:
            return False

    def disconnect(self) -> None:
        """Close the socket."""
        self.socket.close()


class _RedisSocketConnection(redis.Connection):
    """A Redis connection over an already connected socket."""

    def __init__(self, wire: BrokerSocket, **options: Any) -> None:
        self._wire = wire
        # Skip CLIENT SETINFO, which may not be permitted.
        super().__init__(driver_info=None, **options)  # type: ignore[no-untyped-call]

    def _connect(self) -> BrokerSocket:
        return self._wire


def _classify_error(error: redis.RedisError) -> ProviderError | None:
    """Convert a server error response into a ``ProviderError``. Return None for any other error."""
    code = error.status_code
    if not code:
        return None
    # The response to an unknown command echoes its arguments, which may include a password or the event.
    reason = make_printable(str(error).partition(", with args")[0])
    if "invalid bulk length" in reason:
        return make_too_large_error(f"redis_{code.lower()}", reason, "the server's proto-max-bulk-len")
    is_temporary = code in _TEMPORARY_ERRORS or _CLIENT_LIMIT_MESSAGE in reason
    failure = ProviderError(
        f"redis_{code.lower()}",
        f"the server returned an error: {reason}",
        # The event is not the cause: any other error is either temporary or needs an operator.
        error_class=ErrorClass.UNAVAILABLE if is_temporary else ErrorClass.OPERATOR,
        reach=FailureScope.ALL,
    )
    failure.may_blame_message = False
    # A server reports a long command from a client that has not logged in as a protocol error.
    is_login_error = code in _LOGIN_ERRORS or "unauthenticated" in reason
    failure.is_connection_failure = is_login_error or _CLIENT_LIMIT_MESSAGE in reason
    return failure
