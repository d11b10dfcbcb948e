"""The Kafka destination. An event counts as delivered once all in-sync replicas have acknowledged it."""

import re
import ssl
from collections import deque
from collections.abc import Mapping
from typing import Any, ClassVar, Final, Self

from outbox_mail.config.toml_table import TomlKeys
from outbox_mail.errors import ConfigurationError
from outbox_mail.events import cloudevents
from outbox_mail.events.destinations.base import DestinationCapabilities
from outbox_mail.events.destinations.connections import BrokerAddress, build_trace_headers, drain_idle
from outbox_mail.events.destinations.kafka_producer import KafkaProducer
from outbox_mail.events.event import OutgoingEvent
from outbox_mail.outbox.deliver.pre_send_errors import translate_pre_send_errors
from outbox_mail.outbox.deliver.provider import Deadline, SendResult

_TOPIC: Final = re.compile(r"(?!\.\.?$)[A-Za-z0-9._-]{1,249}")
_HOST: Final = re.compile(r"[\w.-]+|\[[0-9A-Fa-f:.]+\]")
_SASL_MECHANISMS: Final = ("PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512")


class KafkaDestination:
    """Publishes events to a Kafka topic in the CloudEvents structured mode, with the entity as the record key.

    Each concurrent send has its own producer. A shared producer would fail a whole batch because of one record, and
    could not withdraw one record at its deadline without withdrawing the others.
    """

    capabilities: ClassVar = DestinationCapabilities()

    def __init__(self, topic: str, options: Mapping[str, str]) -> None:
        """Configure the destination without connecting. ``options`` holds librdkafka's connection properties."""
        self._topic, self._options = topic, options
        # No lock is needed, because appending and popping are atomic.
        self._idle: deque[KafkaProducer] = deque()

    @classmethod
    def from_table(cls, name: str, table: Mapping[str, Any], environment: Mapping[str, str]) -> Self:
        """Create the destination from its TOML table in the destinations file.

        The supported keys are ``url``, ``topic``, ``brokers``, ``password``, ``sasl_mechanism``, ``ca_file``,
        ``client_cert`` and ``client_key``.
        """
        keys = TomlKeys(table, environment)
        address = BrokerAddress.from_toml_keys(keys, port=9092, tls_port=9093)
        if address.path:
            raise ConfigurationError('url: must not have a path. Name the topic with topic = "orders"')
        topic = keys.text("topic")
        if not _TOPIC.fullmatch(topic):
            raise ConfigurationError("topic: must be up to 249 ASCII letters, digits, dots, hyphens and underscores")
        options = {
            "client.id": f"outbox-mail.{name}",
            "bootstrap.servers": _read_bootstrap_servers(keys, address),
            "security.protocol": ("sasl_" if address.user else "") + ("ssl" if address.tls else "plaintext"),
            **_read_sasl_options(keys, address),
            # The address has already consumed ca_file, and librdkafka needs its path rather than an SSL context.
            **_read_tls_options(keys, address, TomlKeys(table, environment).text("ca_file", "")),
        }
        keys.reject_unknown()
        return cls(topic, options)

    def send(self, event: OutgoingEvent, deadline: Deadline) -> SendResult:
        """Publish the event and wait for Kafka's acknowledgement. The result's message id is ``partition:offset``."""
        deadline.check_remaining("before the event was published")
        with translate_pre_send_errors():
            key, value = cloudevents.format_partition_key(event), cloudevents.serialize_cloudevent(event)
            headers = {"content-type": cloudevents.CONTENT_TYPE, **build_trace_headers(event)}
        with translate_pre_send_errors(connecting=True):
            producer = self._take_reusable_producer() or KafkaProducer(self._topic, self._options)
        try:
            with translate_pre_send_errors(connecting=True):
                producer.connect(deadline)
            position = producer.publish(key, value, headers, deadline, at_most_once=event.at_most_once)
        except BaseException:
            # Otherwise the producer could still deliver the record, after later events of the same entity.
            producer.close()
            raise
        self._idle.append(producer)
        return SendResult.all_accepted(event.recipients, position)

    def close(self) -> None:
        """Close idle producers."""
        for producer in drain_idle(self._idle):
            producer.close()

    def _take_reusable_producer(self) -> KafkaProducer | None:
        for producer in drain_idle(self._idle):
            if producer.is_reusable():
                return producer
            producer.close()
        return None


def _read_bootstrap_servers(keys: TomlKeys, address: BrokerAddress) -> str:
    host = f"[{address.host}]" if ":" in address.host else address.host
    if not _HOST.fullmatch(host):
        raise ConfigurationError('url: must name one host. List the others with brokers = ["kafka-2:9092"]')
    brokers = keys.texts("brokers", ())
    for broker in brokers:
        other_host, _, port = broker.rpartition(":")
        if not (_HOST.fullmatch(other_host) and re.fullmatch("[1-9][0-9]{0,4}", port) and int(port) <= 65_535):
            raise ConfigurationError('brokers: each entry must be a host and port, such as "kafka-2:9092"')
    return ",".join([f"{host}:{address.port}", *brokers])


def _read_sasl_options(keys: TomlKeys, address: BrokerAddress) -> dict[str, str]:
    mechanism = keys.text("sasl_mechanism", "")
    if not (address.user or address.password or mechanism):
        return {}
    if not address.user:
        raise ConfigurationError("url: SASL requires a user name. Use the form kafkas://user@host:port")
    if not address.password:
        raise ConfigurationError('password: is required when the URL has a user name. Add password = "env:NAME"')
    if mechanism and mechanism not in _SASL_MECHANISMS:
        raise ConfigurationError(f"sasl_mechanism: must be one of {', '.join(_SASL_MECHANISMS)}")
    return {"sasl.mechanism": mechanism or "PLAIN", "sasl.username": address.user, "sasl.password": address.password}


def _read_tls_options(keys: TomlKeys, address: BrokerAddress, ca_file: str) -> dict[str, str]:
    certificate, key = keys.text("client_cert", ""), keys.text("client_key", "")
    if not address.tls:
        if ca_file or certificate or key:
            raise ConfigurationError("url: ca_file, client_cert and client_key require TLS. Use kafkas://")
        return {}
    options = {"ssl.ca.location": ca_file} if ca_file else {}
    if key and not certificate:
        raise ConfigurationError("client_key: requires client_cert. Add the path of the certificate")
    if certificate:
        try:
            # The empty password stops OpenSSL from prompting for one.
            address.tls.load_cert_chain(certificate, key or None, password="")
        except (OSError, ssl.SSLError) as error:
            raise ConfigurationError(
                f"client_cert: cannot load the certificate and its key ({error}). Use unencrypted PEM files"
            ) from None
        options |= {"ssl.certificate.location": certificate, "ssl.key.location": key or certificate}
    return options
