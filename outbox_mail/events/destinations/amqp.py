"""RabbitMQ as a destination: an event is taken when the broker has confirmed it."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any, ClassVar, Final, Self

import amqp
from amqp.exceptions import AMQPError, ChannelError, ContentTooLarge, NotAllowed, PreconditionFailed
from amqp.transport import AMQP_PROTOCOL_HEADER, TCPTransport

from outbox_mail.config.toml_table import TomlKeys
from outbox_mail.errors import ErrorClass, ProviderError, Reach
from outbox_mail.events import cloudevents
from outbox_mail.events.destinations.base import Capabilities
from outbox_mail.events.destinations.connections import Address, BrokerSessions, Wire, unreachable
from outbox_mail.events.event import Outgoing
from outbox_mail.outbox.deliver.pre_send_errors import guard_unsent
from outbox_mail.outbox.deliver.provider import Deadline, SendResult
from outbox_mail.text import printable

_PERSISTENT: Final = 2


class RabbitDestination:
    """Publishes to one exchange. Queues and exchanges are the operator's: nothing is declared here."""

    capabilities: ClassVar = Capabilities()

    def __init__(self, name: str, address: Address, *, exchange: str = "", routing_key: str | None = None) -> None:
        """``routing_key``: of all events; None: each goes by its type."""
        self._exchange, self._routing_key = exchange, routing_key
        self._sessions = BrokerSessions(lambda deadline: _Session(f"outbox-mail: {name}", address, deadline))

    @classmethod
    def from_table(cls, name: str, table: Mapping[str, Any], environment: Mapping[str, str]) -> Self:
        """As ``Destination.from_table``, with ``url``, ``password``, ``ca_file``, ``exchange`` and ``routing_key``."""
        keys = TomlKeys(table, environment)
        address = Address.read(keys, port=5672, tls_port=5671)
        exchange, routing_key = keys.text("exchange", ""), keys.text("routing_key", "")
        keys.refuse_the_rest()
        return cls(name, address, exchange=exchange, routing_key=routing_key or None)

    def send(self, event: Outgoing, deadline: Deadline) -> SendResult:
        """As ``Destination.send``."""
        deadline.require("before the event was published")
        with guard_unsent():
            message = amqp.Message(
                cloudevents.envelope(event),
                content_type=cloudevents.CONTENT_TYPE,
                delivery_mode=_PERSISTENT,
                message_id=str(event.id),
                type=event.type,
                # An exchange that shares events out by this header keeps those of one entity together.
                application_headers={"partitionkey": cloudevents.subject_of(event.entity)},
            )
        with self._sessions.one(deadline) as session:
            session.publish(message, self._exchange, self._routing_key or event.type)
        return SendResult.all_accepted(event.recipients)

    def close(self) -> None:
        """As ``Destination.close``."""
        self._sessions.close()


class _Session:
    """A connection with one channel, and at most one message that is not confirmed yet."""

    def __init__(self, name: str, address: Address, deadline: Deadline) -> None:
        self.wire = Wire(address, deadline)
        self.settled = False
        self._confirmed: bool | None = None
        """What the broker said of the message; None: nothing yet."""
        self._returned = False
        self._blocked = self._was_blocked = False
        self._connection = _Connection(
            self.wire,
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
            self.wire.close()
            raise _not_connected(address.host, error) from None
        self._channel.events["basic_ack"].add(lambda *_: self._on_answer(confirmed=True))
        self._channel.events["basic_nack"].add(lambda *_: self._on_answer(confirmed=False))
        self._channel.events["basic_return"].add(self._on_return)

    def publish(self, message: amqp.Message, exchange: str, routing_key: str) -> None:
        """Return when the broker has taken the message for at least one queue. Raises ``ProviderError``."""
        if not self._blocked:
            self._confirmed, self._returned, self.settled = None, False, False
            with guard_unsent():
                try:
                    self._channel.basic_publish(message, exchange=exchange, routing_key=routing_key, mandatory=True)
                except (AMQPError, OSError) as error:
                    raise unreachable(f"the connection broke before the event was out ({_words(error)})") from None
            self._await_answer()
        self.settled = True
        if self._blocked:
            raise ProviderError(
                "amqp_blocked",
                "the broker is short of memory or disk and takes nothing. If the event was out already, it comes twice",
                error_class=ErrorClass.UNAVAILABLE,
            )
        if not self._confirmed:
            raise ProviderError(
                "amqp_not_confirmed",
                f"the broker did not take the event: a queue for {routing_key} may be full",
                error_class=ErrorClass.UNAVAILABLE,
                reach=Reach.PERHAPS_ALL,
            )
        if self._returned:
            raise ProviderError(
                "amqp_unroutable",
                f"no queue is bound to the exchange {exchange!r} for the routing key {routing_key!r}: bind one",
                error_class=ErrorClass.OPERATOR,
            )

    def is_fit(self) -> bool:
        """As ``BrokerSession``. One that is blocked stays: what is sent on a new one would only be one more copy."""
        try:
            while True:
                self._connection.drain_events(timeout=0)
        except TimeoutError:
            # What was under way when it was blocked may be confirmed at any moment.
            return self._blocked or not self._was_blocked
        except (AMQPError, OSError):
            return False

    def part(self) -> None:
        """As ``BrokerSession``. Brokers log a warning when a client leaves without a word."""
        with suppress(AMQPError, OSError):
            self._connection.send_method(amqp.spec.Connection.Close, "BsBB", (0, "", 0, 0))
        self.wire.close()

    def _await_answer(self) -> None:
        try:
            while self._confirmed is None and not self._blocked:
                self._connection.drain_events()
        except ChannelError as error:
            raise _refused(error) from None
        except (AMQPError, OSError) as error:
            raise ProviderError(
                "outcome_unknown",
                f"the broker may have taken the event: no word came after it was out ({_words(error)})",
                error_class=ErrorClass.UNKNOWN,
            ) from None

    def _on_answer(self, *, confirmed: bool) -> None:
        self._confirmed = confirmed

    def _on_return(self, *_: object) -> None:
        self._returned = True

    def _on_blocked(self, _: str) -> None:
        self._blocked = self._was_blocked = True

    def _on_unblocked(self) -> None:
        self._blocked = False


class _Connection(amqp.Connection):  # type: ignore[misc]
    """Speaks AMQP over a wire that is there already."""

    def __init__(self, wire: Wire, **options: Any) -> None:
        self._wire = wire
        super().__init__(**options)

    def Transport(self, *_: object, **__: object) -> TCPTransport:  # noqa: N802 - the library's name
        """What carries its frames."""
        return _Transport(self._wire)


class _Transport(TCPTransport):  # type: ignore[misc]
    def __init__(self, wire: Wire) -> None:
        super().__init__("")
        self._wire = wire

    def connect(self) -> None:
        self.sock = self._wire
        self._setup_transport()
        self._write(AMQP_PROTOCOL_HEADER)
        self.connected = True


def _not_connected(host: str, error: Exception) -> ProviderError:
    # A limit of connections passes.
    at_fault = isinstance(error, ChannelError | NotAllowed) and "limit" not in str(error)
    return unreachable(f"{host} gave no connection ({_words(error)})", operator=at_fault)


def _refused(error: ChannelError) -> ProviderError:
    """What the broker said instead of taking a message."""
    too_large = isinstance(error, PreconditionFailed | ContentTooLarge)
    return ProviderError(
        f"amqp_{error.reply_code}",
        f"the broker refused the event ({_words(error)})",
        error_class=ErrorClass.PERMANENT if too_large else ErrorClass.OPERATOR,
    )


def _words(error: Exception) -> str:
    return printable(getattr(error, "reply_text", None) or str(error)) or type(error).__name__
