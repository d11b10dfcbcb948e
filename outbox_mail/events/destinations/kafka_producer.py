"""A Kafka producer that publishes one record at a time within a deadline, and classifies its failures."""

import threading
import time
from collections import deque
from collections.abc import Mapping, Sized
from contextlib import suppress
from typing import Final

from confluent_kafka import KafkaError, KafkaException, Message, Producer

from outbox_mail.errors import ErrorClass, FailureScope, ProviderError
from outbox_mail.events.destinations.connections import CONNECT_SECONDS, make_connect_error, make_too_large_error
from outbox_mail.outbox.deliver.provider import Deadline
from outbox_mail.text import make_printable

_OPTIONS: Final = {
    "enable.idempotence": True,
    "acks": "all",
    # This is the Java client's partitioner, so other producers choose the same partition for a key.
    "partitioner": "murmur2_random",
    "allow.auto.create.topics": False,
    "linger.ms": 0,
    "socket.nagle.disable": True,
    "socket.keepalive.enable": True,
    # The send deadline replaces the client's timeout, and the broker enforces the topic's size limit.
    "message.timeout.ms": 0,
    "message.max.bytes": 100_000_000,
    # The log goes to _TransmissionCounter instead of stderr. Deliveries report the errors.
    "debug": "msg",
}
_PURGE_SECONDS: Final = 0.5
_FIRST_METADATA_SECONDS: Final = 0.5
_POLL_SECONDS: Final = 0.1
"""The longest single poll. The client overruns a longer timeout, by enough that the worker would appear stalled."""
_LEADER_SECONDS: Final = 3.0
_MAX_ERRORS: Final = 20
_RECORD_ERRORS: Final = frozenset({"MSG_SIZE_TOO_LARGE", "RECORD_LIST_TOO_LARGE", "INVALID_RECORD"})
_CONFIGURATION_ERRORS: Final = frozenset(
    {
        "CLUSTER_AUTHORIZATION_FAILED",
        "INVALID_REQUIRED_ACKS",
        "INVALID_TIMESTAMP",
        "POLICY_VIOLATION",
        "TOPIC_AUTHORIZATION_FAILED",
        "TOPIC_EXCEPTION",
        "UNKNOWN_TOPIC_OR_PART",
        "UNSUPPORTED_FOR_MESSAGE_FORMAT",
        "_UNKNOWN_TOPIC",
        "_UNSUPPORTED_FEATURE",
    }
)
_PURGE_ERRORS: Final = frozenset({"_PURGE_QUEUE", "_PURGE_INFLIGHT"})
_CREDENTIAL_ERRORS: Final = frozenset({"_AUTHENTICATION", "_SSL"})


class _TransmissionCounter:
    """A logger for librdkafka that counts its produce requests and discards all other lines.

    The Python client does not expose a record's persistence status. The error ``_PURGE_QUEUE`` is no substitute,
    because a record that Kafka has stored returns to the queue if its acknowledgement is lost.
    """

    def __init__(self) -> None:
        self.count = 0

    def log(self, _level: int, _format: str, facility: str, *_arguments: object) -> None:
        """Count the line if it announces a produce request. The client calls this from ``poll()``."""
        self.count += facility == "PRODUCE"


class KafkaProducer:
    """An idempotent producer for one topic. Only one thread may use it at a time."""

    def __init__(self, topic: str, options: Mapping[str, str]) -> None:
        self._topic, self._password = topic, options.get("sasl.password")
        self._is_connected = self._lacks_leader = False
        self._leader_seconds = _LEADER_SECONDS
        """The longest wait for a record to be transmitted while part of the cluster is known to be unavailable."""
        self._errors: deque[KafkaError] = deque(maxlen=_MAX_ERRORS)
        """The connection errors that the client has reported, oldest first."""
        self._transmissions = _TransmissionCounter()
        callbacks = {"error_cb": self._errors.append, "logger": self._transmissions}
        try:
            self._client = Producer({**_OPTIONS, **options, **callbacks})
        except KafkaException as error:
            reason = f"cannot create the Kafka client ({self._describe(error.args[0])})"
            raise make_connect_error(reason, operator=True) from None

    def connect(self, deadline: Deadline) -> None:
        """Check that the cluster is reachable and has the topic, unless that has been checked already.

        No record has been sent when this raises ``ProviderError``, so even an at-most-once event can be retried.
        """
        deadline = Deadline.after(min(deadline.remaining_seconds(), CONNECT_SECONDS))
        started_at, wait_seconds = time.monotonic(), _FIRST_METADATA_SECONDS
        while not self._is_connected:
            try:
                metadata = self._client.list_topics(self._topic, min(wait_seconds, deadline.remaining_seconds()))
            except KafkaException:
                self._raise_connect_error(timed_out=not deadline.remaining_seconds())
                # Short waits report a refused connection early, and longer ones let a slow cluster respond.
                wait_seconds *= 2
                continue
            error = metadata.topics[self._topic].error
            if error is not None and error.name() in _CONFIGURATION_ERRORS:
                raise self._classify_failure(error, at_most_once=False)
            self._is_connected = True
            partitions = metadata.topics[self._topic].partitions.values()
            self._lacks_leader = any(partition.leader not in metadata.brokers for partition in partitions)
            # The first record needs a producer id and a connection to its leader, which a slow network delays too.
            self._leader_seconds += 2 * (time.monotonic() - started_at)
            # One unreachable bootstrap broker does not matter once another has responded.
            self._poll(0)
            if not any(reported.fatal() for reported in self._errors):
                self._errors.clear()

    def publish(
        self, key: str, value: bytes, headers: Mapping[str, str], deadline: Deadline, *, at_most_once: bool
    ) -> str | None:
        """Publish a record, wait for its acknowledgement, and return ``partition:offset`` if Kafka reported both.

        Raises ``ProviderError`` if the record is not acknowledged. The caller must then close the producer.
        """
        deadline.check_remaining("before the event was published")
        reports: list[tuple[KafkaError | None, Message]] = []
        self._transmissions.count = 0
        try:
            self._client.produce(
                self._topic, value, key, headers=dict(headers), on_delivery=lambda *report: reports.append(report)
            )
        except KafkaException as refusal:
            # The record was not queued, so it cannot have reached a broker.
            raise self._classify_failure(refusal.args[0], at_most_once=False) from None
        self._wait_for_transmission(reports, deadline)
        if self._transmissions.count:
            self._wait_for_report(reports, deadline)
        if not reports:
            # Until the client reports that it has withdrawn the record, it could still transmit it.
            self._purge()
            self._wait_for_report(reports, Deadline.after(_PURGE_SECONDS))
        if not reports:
            raise _make_unacknowledged_error(self._describe_timeout(), at_most_once=at_most_once)
        error, message = reports[0]
        if error is not None:
            raise self._classify_failure(error, at_most_once=at_most_once)
        offset = message.offset()
        return None if offset is None or offset < 0 else f"{message.partition()}:{offset}"

    def is_reusable(self) -> bool:
        """Return whether the producer has had no errors since it connected."""
        self._poll(0)
        return not self._errors

    def close(self) -> None:
        """Withdraw any unacknowledged record and disconnect. The producer cannot be used afterwards."""
        self._purge()
        # Releasing the last reference waits for librdkafka's threads, which a slow DNS lookup can block.
        clients = [self._client]
        del self._client
        threading.Thread(target=_release_client, args=(clients,), name="kafka-close", daemon=True).start()

    def _purge(self) -> None:
        with suppress(KafkaException):
            self._client.purge(blocking=False)

    def _wait_for_transmission(self, reports: Sized, deadline: Deadline) -> None:
        """Wait until the record is transmitted, or its partition appears to be unavailable.

        Waiting until the deadline would let one partition occupy the threads that the other partitions need.
        """
        started_at = time.monotonic()
        while not (reports or self._transmissions.count) and (remaining_seconds := deadline.remaining_seconds()):
            self._poll(remaining_seconds)
            is_degraded = self._errors or self._lacks_leader
            if time.monotonic() - started_at > (self._leader_seconds if is_degraded else CONNECT_SECONDS):
                # A transmission must not be missed because its log line is still queued.
                self._poll(0)
                return

    def _wait_for_report(self, reports: Sized, deadline: Deadline) -> None:
        while not reports and (remaining_seconds := deadline.remaining_seconds()):
            self._poll(remaining_seconds)

    def _poll(self, seconds: float) -> None:
        try:
            self._client.poll(min(seconds, _POLL_SECONDS))
        except KafkaException as error:
            # The client raises fatal errors instead of passing them to the callback.
            self._errors.append(error.args[0])

    def _raise_connect_error(self, *, timed_out: bool) -> None:
        """Raise ``ProviderError`` if the reported errors show that waiting for a connection is pointless."""
        self._poll(0)
        causes = [error for error in self._errors if error.name() != "_ALL_BROKERS_DOWN"]
        rejections = [error for error in causes if _is_connection_rejected(error)]
        if timed_out or rejections or len(causes) < len(self._errors):
            causes = rejections or causes
            cause = self._describe(causes[-1]) if causes else "no broker responded"
            raise make_connect_error(f"cannot connect to Kafka ({cause})", operator=bool(rejections)) from None

    def _classify_failure(self, error: KafkaError, *, at_most_once: bool) -> ProviderError:
        self._poll(0)
        # A fatal error purges the queue, so the record's own error does not name the cause.
        error = next((reported for reported in self._errors if reported.fatal()), error)
        name, transmissions = error.name(), self._transmissions.count
        cause = self._describe_timeout() if name in _PURGE_ERRORS else self._describe(error)
        is_rejection = name in _RECORD_ERRORS | _CONFIGURATION_ERRORS
        if not is_rejection and not transmissions and name != "_PURGE_INFLIGHT":
            return _make_outage_error(
                "kafka_not_sent",
                f"the event was not sent to Kafka ({cause}). Check that its partition has a reachable leader",
            )
        # A rejection that follows a retry or a connection error may concern a record that Kafka had already stored.
        had_connection_error = any(not reported.fatal() for reported in self._errors)
        may_be_stored = transmissions > 1 or (transmissions == 1 and had_connection_error)
        if not is_rejection or (at_most_once and may_be_stored):
            return _make_unacknowledged_error(cause, at_most_once=at_most_once)
        code = f"kafka_{name.lstrip('_').lower()}"
        if name == "MSG_SIZE_TOO_LARGE":
            return make_too_large_error(code, cause, f"max.message.bytes of the topic {self._topic}")
        if name in _RECORD_ERRORS:
            return ProviderError(code, f"Kafka rejected the event ({cause})", error_class=ErrorClass.PERMANENT)
        return ProviderError(
            code,
            f"cannot publish to the topic {self._topic} ({cause}). Check that it exists and the user may write to it",
            error_class=ErrorClass.OPERATOR,
        )

    def _describe_timeout(self) -> str:
        return self._describe(self._errors[-1]) if self._errors else "timed out"

    def _describe(self, error: KafkaError) -> str:
        text = error.str()
        return make_printable(text.replace(self._password, "***") if self._password else text)


def _is_connection_rejected(error: KafkaError) -> bool:
    """Return whether a connection failed for a reason that only an operator can fix."""
    # Older clients report some certificate failures as transport errors.
    return error.name() in _CREDENTIAL_ERRORS or error.fatal() or "certificate verify failed" in error.str()


def _release_client(clients: list[Producer]) -> None:
    """Empty a list that holds the only reference to a client, which destroys the client."""
    # An undelivered report would keep its callback allocated.
    with suppress(KafkaException):
        clients[0].flush(1)
    clients.clear()


def _make_unacknowledged_error(cause: str, *, at_most_once: bool) -> ProviderError:
    text = f"Kafka did not acknowledge the event, but may have stored it ({cause})"
    if at_most_once:
        return ProviderError("outcome_unknown", text, error_class=ErrorClass.UNKNOWN)
    return _make_outage_error("kafka_not_acknowledged", text)


def _make_outage_error(code: str, text: str) -> ProviderError:
    # A partition without a leader or enough replicas is an outage, which must not stop the other partitions.
    error = ProviderError(code, text, error_class=ErrorClass.UNAVAILABLE, reach=FailureScope.PERHAPS_ALL)
    error.may_blame_message = False
    return error
