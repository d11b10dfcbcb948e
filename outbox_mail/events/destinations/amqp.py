"""The RabbitMQ destination. An event counts as delivered once the broker confirms it."""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any, ClassVar, Final, Self

import amqp
from amqp.exceptions import AMQPError, ChannelError, ContentTooLarge, NotAllowed, PreconditionFailed
from amqp.transport import AMQP_PROTOCOL_HEADER, TCPTransport

from outbox_mail.config.toml_table import TomlKeys
from outbox_mail.errors import ErrorClass, FailureScope, ProviderError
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

_PERSISTENT: Final = 2
_NACK_RETRY_SECONDS: Final = 30.0
"""The shortest wait after a full queue rejects an event. Each retry adds a duplicate to the other matching queues."""


class RabbitDestination:
    """Publishes events to a RabbitMQ exchange. The operator must declare the exchange and its queues."""

    capabilities: ClassVar = DestinationCapabilities()

    def __init__(
        self,
        name: str,
        address: BrokerAddress,
        *,
        exchange: str = "",
        routing_key: str | None = None,
        drop_unroutable: bool = False,
    ) -> None:
        """Configure the destination without connecting.

        If ``routing_key`` is None, the event type is used as the routing key. If ``drop_unroutable`` is True, an
        event that matches no binding counts as delivered instead of waiting for a queue.
        """
        self._drop_unroutable = drop_unroutable
        self._exchange, self._routing_key = exchange, routing_key
        self._sessions = BrokerSessionPool(lambda deadline: _AmqpSession(f"outbox-mail: {name}", address, deadline))

    @classmethod
    def from_table(cls, name: str, table: Mapping[str, Any], environment: Mapping[str, str]) -> Self:
        """Create the destination from its TOML table in the destinations file.

        The supported keys are ``url``, ``password``, ``ca_file``, ``exchange``, ``routing_key`` and ``unroutable``.
        """
        keys = TomlKeys(table, environment)
        address = BrokerAddress.from_toml_keys(keys, port=5672, tls_port=5671)
        exchange, routing_key = keys.text("exchange", ""), keys.text("routing_key", "")
        unroutable = keys.choice("unroutable", ("wait", "drop"), "wait")
        keys.reject_unknown()
        return cls(
            name, address, exchange=exchange, routing_key=routing_key or None, drop_unroutable=unroutable == "drop"
        )

    def send(self, event: OutgoingEvent, deadline: Deadline) -> SendResult:
        """Publish the event and wait for RabbitMQ to confirm that it has accepted the message."""
        deadline.check_remaining("before the event was published")
        with translate_pre_send_errors():
            message = amqp.Message(
                cloudevents.serialize_cloudevent(event),
                content_type=cloudevents.CONTENT_TYPE,
                delivery_mode=_PERSISTENT,
                message_id=str(event.id),
                type=event.type,
                # An exchange that partitions by this header sends all events of an entity to the same queue.
                application_headers={
                    "partitionkey": cloudevents.format_partition_key(event),
                    **build_trace_headers(event),
                },
            )
        routing_key = self._routing_key or event.type
        with self._sessions.acquire(deadline) as session:
            routed = session.publish(message, self._exchange, routing_key, at_most_once=event.at_most_once)
        result = SendResult.all_accepted(event.recipients)
        if routed:
            return result
        reason = f"no queue is bound to the exchange {self._exchange!r} for the routing key {routing_key!r}"
        if self._drop_unroutable:
            return replace(result, response_text=f"dropped: {reason}")
        raise ProviderError(
            "amqp_unroutable", f'{reason}. Bind a queue, or set unroutable = "drop"', error_class=ErrorClass.OPERATOR
        )

    def close(self) -> None:
        """Close idle connections."""
        self._sessions.close()


class _AmqpSession:
    """An AMQP connection that publishes one message at a time and waits for the broker to confirm it."""

    def __init__(self, name: str, address: BrokerAddress, deadline: Deadline) -> None:
        self.socket = BrokerSocket(address, deadline)
        self.is_idle = False
        self._confirmed: bool | None = None
        """True after an ack, False after a nack, and None until the broker responds."""
        self._returned = False
        self._blocked = self._was_blocked = False
        self._connection = _AmqpSocketConnection(
            self.socket,
            userid=address.user or "guest",
            password=address.password or ("" if address.user else "guest"),
            login_method="PLAIN",
            virtual_host=address.path or "/",
            client_properties={"connection_name": name},
            on_blocked=self._on_blocked,
            on_unblocked=self._on_unblocked,
        )
        try:
            self._connection.connect()
            self._channel = self._connection.channel()
            self._channel.confirm_select()
        except (AMQPError, OSError) as error:
            self.socket.close()
            raise _classify_connect_error(address.host, error) from None
        self._channel.events["basic_ack"].add(lambda *_: self._on_confirm(confirmed=True))
        self._channel.events["basic_nack"].add(lambda *_: self._on_confirm(confirmed=False))
        self._channel.events["basic_return"].add(self._on_message_returned)

    def publish(self, message: amqp.Message, exchange: str, routing_key: str, *, at_most_once: bool = False) -> bool:
        """Publish the message, wait for the broker's confirmation, and return whether it reached a queue.

        Raises ``ProviderError`` if the broker does not accept it.
        """
        may_retry = self._blocked or not at_most_once
        if not self._blocked:
            self._confirmed, self._returned, self.is_idle = None, False, False
            with translate_pre_send_errors():
                try:
                    self._channel.basic_publish(message, exchange=exchange, routing_key=routing_key, mandatory=True)
                except (AMQPError, OSError) as error:
                    raise make_connection_lost_error(_format_error(error)) from None
            self._wait_for_confirm()
        self.is_idle = True
        # A blocked message is delivered later, and a message that one queue rejected may have reached the others.
        error_class = ErrorClass.UNAVAILABLE if may_retry else ErrorClass.UNKNOWN
        if self._blocked:
            failure = ProviderError(
                "amqp_blocked",
                "the broker has blocked publishing because it is low on memory or disk space. The event "
                + ("will be retried and may be delivered twice" if may_retry else "may still be delivered"),
                error_class=error_class,
            )
            failure.may_blame_message = False
            raise failure
        if not self._confirmed:
            failure = ProviderError(
                "amqp_not_confirmed",
                f"the broker did not confirm the event. A queue for the routing key {routing_key} may be full. "
                "Check the queue's length limit and consumers",
                error_class=error_class,
                retry_after_seconds=_NACK_RETRY_SECONDS,
                reach=FailureScope.PERHAPS_ALL,
            )
            failure.may_blame_message = False
            failure.is_partly_delivered = True
            raise failure
        return not self._returned

    def is_reusable(self) -> bool:
        """Return whether this connection can be used for another message.

        A connection on which the broker has blocked publishing is kept, because publishing on new connections would
        only create duplicates.
        """
        try:
            while True:
                self._connection.drain_events(timeout=0)
        except TimeoutError:
            # A message that was in flight when the connection was blocked may still be confirmed at any time.
            return self._blocked or not self._was_blocked
        except AMQPError, OSError:
            return False

    def disconnect(self) -> None:
        """Send the AMQP ``Connection.Close`` method and close the socket.

        Closing gracefully avoids a warning in the broker's log.
        """
        with suppress(AMQPError, OSError):
            self._connection.send_method(amqp.spec.Connection.Close, "BsBB", (0, "", 0, 0))
        self.socket.close()

    def _wait_for_confirm(self) -> None:
        try:
            while self._confirmed is None and not self._blocked:
                self._connection.drain_events()
        except ChannelError as error:
            raise _classify_rejection(error) from None
        except (AMQPError, OSError) as error:
            raise ProviderError(
                "outcome_unknown",
                f"the broker may have accepted the event, but sent no confirmation ({_format_error(error)})",
                error_class=ErrorClass.UNKNOWN,
            ) from None

    def _on_confirm(self, *, confirmed: bool) -> None:
        self._confirmed = confirmed

    def _on_message_returned(self, *_: object) -> None:
        self._returned = True

    def _on_blocked(self, _: str) -> None:
        self._blocked = self._was_blocked = True

    def _on_unblocked(self) -> None:
        self._blocked = False


class _AmqpSocketConnection(amqp.Connection):  # type: ignore[misc]
    """An AMQP connection over an already connected socket."""

    def __init__(self, wire: BrokerSocket, **options: Any) -> None:
        self._wire = wire
        super().__init__(**options)

    def Transport(self, *_: object, **__: object) -> TCPTransport:  # noqa: N802 - the library's name
        """Return a transport that uses the existing socket."""
        return _AmqpSocketTransport(self._wire)


class _AmqpSocketTransport(TCPTransport):  # type: ignore[misc]
    def __init__(self, wire: BrokerSocket) -> None:
        super().__init__("")
        self._wire = wire

    def connect(self) -> None:
        self.sock = self._wire
        self._setup_transport()
        self._write(AMQP_PROTOCOL_HEADER)
        self.connected = True


def _classify_connect_error(host: str, error: Exception) -> ProviderError:
    # Reaching a connection limit is temporary, so it needs no operator action.
    needs_operator = isinstance(error, ChannelError | NotAllowed) and "limit" not in str(error)
    return make_connect_error(f"cannot connect to {host} ({_format_error(error)})", operator=needs_operator)


def _classify_rejection(error: ChannelError) -> ProviderError:
    """Convert the broker's rejection of a message into a ``ProviderError``."""
    code, reason = f"amqp_{error.reply_code}", _format_error(error)
    is_permanent = isinstance(error, PreconditionFailed | ContentTooLarge)
    if is_permanent and "message size" in reason:
        return make_too_large_error(code, reason, "RabbitMQ's max_message_size")
    return ProviderError(
        code,
        f"the broker rejected the event ({reason})",
        error_class=ErrorClass.PERMANENT if is_permanent else ErrorClass.OPERATOR,
    )


def _format_error(error: Exception) -> str:
    return make_printable(getattr(error, "reply_text", None) or str(error)) or type(error).__name__
