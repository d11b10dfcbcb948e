"""A stream of Redis or Valkey as a destination."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, ClassVar, Final, Self

import redis
from redis._parsers import _RESP2Parser

from outbox_mail.config.toml_table import TomlKeys
from outbox_mail.errors import ConfigurationError, ErrorClass, ProviderError, Reach
from outbox_mail.events import cloudevents
from outbox_mail.events.destinations.base import Capabilities
from outbox_mail.events.destinations.connections import Address, BrokerSessions, Wire, unreachable
from outbox_mail.events.event import Outgoing
from outbox_mail.outbox.deliver.pre_send_errors import guard_unsent
from outbox_mail.outbox.deliver.provider import Deadline, SendResult
from outbox_mail.text import printable

_PASSES: Final = frozenset(
    "OOM LOADING READONLY MASTERDOWN CLUSTERDOWN TRYAGAIN MISCONF NOREPLICAS BUSY".split()  # noqa: SIM905 - as it says
)
"""The first words of refusals that end by themselves: memory, a restart, a replica that has just been the master."""
_TOO_MANY: Final = "max number of clients"


class StreamDestination:
    """Adds each event to one stream, with the fields ``id``, ``type``, ``subject`` and ``event``, a CloudEvent."""

    capabilities: ClassVar = Capabilities()

    def __init__(self, address: Address, stream: str, *, max_length: int | None = None) -> None:
        """``max_length``: the server may drop the oldest beyond it, read or not; None: it keeps all."""
        trim = ("MAXLEN", "~", str(max_length)) if max_length else ()
        self._add = ("XADD", stream, *trim, "*")
        self._sessions = BrokerSessions(lambda deadline: _Session(address, deadline))

    @classmethod
    def from_table(cls, name: str, table: Mapping[str, Any], environment: Mapping[str, str]) -> Self:  # noqa: ARG003
        """As ``Destination.from_table``. Its keys: ``url``, ``password``, ``ca_file``, ``stream``, ``max_length``."""
        keys = TomlKeys(table, environment)
        address = Address.read(keys, port=6379, tls_port=6379)
        if address.path and not address.path.isdecimal():
            raise ConfigurationError("url: behind host and port stands the number of a database, or nothing")
        stream = keys.text("stream")
        max_length = int(keys.number("max_length", 0, lowest=0, highest=10**12))
        keys.refuse_the_rest()
        return cls(address, stream, max_length=max_length or None)

    def send(self, event: Outgoing, deadline: Deadline) -> SendResult:
        """As ``Destination.send``."""
        deadline.require("before the event was added")
        with guard_unsent():
            subject, body = cloudevents.subject_of(event.entity), cloudevents.envelope(event)
        fields = ("id", str(event.id), "type", event.type, "subject", subject, "event", body)
        with self._sessions.one(deadline) as session:
            entry = session.add(*self._add, *fields)
        return SendResult.all_accepted(event.recipients, entry)

    def close(self) -> None:
        """As ``Destination.close``."""
        self._sessions.close()


class _Session:
    """One connection, logged in."""

    def __init__(self, address: Address, deadline: Deadline) -> None:
        self.wire = Wire(address, deadline)
        self.settled = False
        self._connection: Any = _Connection(
            self.wire,
            host=address.host,
            port=address.port,
            username=address.user,
            password=address.password,
            db=int(address.path or 0),
            # The wire has the deadline.
            socket_timeout=None,
            protocol=2,
            driver_info=None,
            # The quicker one in C wants a socket of the system's.
            parser_class=_RESP2Parser,
        )
        try:
            self._connection.connect()  # type: ignore[no-untyped-call]
        except redis.RedisError as error:
            refusal = _refusal(error)
            words = str(refusal or f"{address.host} gave no connection ({error})")
            operator = refusal is not None and refusal.error_class is ErrorClass.OPERATOR
            raise unreachable(words, operator=operator) from None

    def add(self, *words: str | bytes) -> str:
        """Have the server do what adds an event; its answer. Raises ``ProviderError``."""
        self.settled = False
        with guard_unsent():
            try:
                self._connection.send_command(*words)
            except redis.RedisError as error:
                raise unreachable(f"the connection broke before the event was out ({error})") from None
        try:
            answer = self._connection.read_response()
        except redis.RedisError as error:
            raise _refusal(error) or ProviderError(
                "outcome_unknown",
                f"the server may have taken the event: no word came after it was out ({printable(str(error))})",
                error_class=ErrorClass.UNKNOWN,
            ) from None
        self.settled = True
        return str(answer, "utf-8", "replace")

    def is_fit(self) -> bool:
        """As ``BrokerSession``: nobody speaks without being asked, but to say goodbye."""
        try:
            return not self._connection.can_read()
        except redis.RedisError:
            return False

    def part(self) -> None:
        """As ``BrokerSession``."""
        self.wire.close()


class _Connection(redis.Connection):
    """Speaks Redis's protocol over a wire that is there already."""

    def __init__(self, wire: Wire, **options: Any) -> None:
        self._wire = wire
        super().__init__(**options)  # type: ignore[no-untyped-call]

    def _connect(self) -> Wire:
        return self._wire


def _refusal(error: redis.RedisError) -> ProviderError | None:
    """Of an error that is the server's answer; None: it is another one."""
    if not error.status_code:
        return None
    # Of a command that it does not know, a server repeats the arguments: a password, or the event.
    words = printable(str(error).partition(", with args")[0])
    passes = error.status_code in _PASSES or _TOO_MANY in words
    return ProviderError(
        f"redis_{error.status_code.lower()}",
        f"the server refused: {words}",
        # Nothing is wrong with an event: what does not pass by itself, the operator mends.
        error_class=ErrorClass.UNAVAILABLE if passes else ErrorClass.OPERATOR,
        reach=Reach.ALL,
    )
