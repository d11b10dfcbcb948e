"""Broker entries in the destinations file."""

import subprocess
import sys
from typing import Any

import pytest

from outbox_mail.errors import ConfigurationError
from outbox_mail.events.destinations.registry import build_destination

ENVIRONMENT = {"SECRET": "s3cret", "URL": "amqp://shop:s3cret@rabbit/"}


@pytest.mark.parametrize(
    "table",
    [
        {"url": "amqp://shop@rabbit/", "password": "env:SECRET", "exchange": "orders", "routing_key": "all"},
        {"url": "amqps://rabbit:5671/live%2Fshop"},
        {"url": "env:URL"},
        {"url": "redis://redis/3", "stream": "orders", "max_length": 1000},
        {"url": "rediss://shop@redis", "password": "env:SECRET", "stream": "orders"},
        {"url": "amqp://rabbit/", "unroutable": "drop"},
        {"url": "kafka://[::1]", "topic": "orders", "brokers": ["kafka-2:9092", "[::1]:9094"]},
        {"url": "kafkas://shop@kafka", "topic": "orders", "password": "env:SECRET", "sasl_mechanism": "SCRAM-SHA-512"},
    ],
)
def test_minimal_broker_config_is_accepted(table: dict[str, Any]) -> None:
    destination = build_destination("bus", table, ENVIRONMENT)

    assert "s3cret" not in repr(destination)
    destination.close()


@pytest.mark.parametrize(
    ("table", "words"),
    [
        ({"url": "amqp://shop@rabbit/", "password": "s3cret"}, "password: secrets must not be stored in the file"),
        (
            {"url": "amqp://shop@rabbit/", "password": "env:NOTHING"},
            "environment variable NOTHING is not set",
        ),
        ({"url": "amqp://shop@rabbit/?heartbeat=5"}, "url: invalid broker URL. Use the form amqp://user@host:port/"),
        ({"url": "amqp:///"}, "url: invalid broker URL. Use the form amqp://user@host:port/"),
        ({"url": "amqp://rabbit:port/"}, "url: must be a valid URL"),
        ({"url": "amqp://rabbit/", "exchnge": "orders"}, "exchnge: there is no such key. Did you mean exchange?"),
        ({"url": "amqps://rabbit/", "ca_file": "/nowhere/ca.pem"}, "ca_file: cannot read /nowhere/ca.pem"),
        ({"url": "redis://redis/"}, "stream: is required"),
        ({"url": "redis://redis/orders", "stream": "orders"}, "url: the path must be a database number"),
        ({"url": "redis://redis/", "stream": "orders", "max_length": "1000"}, "max_length: must be a number"),
        ({"url": "amqp://rabbit/", "unroutable": "skip"}, "unroutable: must be one of wait, drop"),
        ({"url": "kafka://kafka"}, "topic: is required"),
        ({"url": "kafka://kafka/orders"}, "url: must not have a path"),
        ({"url": "kafka://kafka", "topic": "new orders"}, "topic: must be up to 249"),
        ({"url": "kafka://one,two", "topic": "orders"}, "url: must name one host"),
        ({"url": "kafka://kafka", "topic": "orders", "brokers": ["two"]}, "brokers: each entry must be"),
        ({"url": "kafka://shop@kafka", "topic": "orders"}, "password: is required"),
        ({"url": "kafka://kafka", "topic": "orders", "password": "env:SECRET"}, "url: SASL requires a user name"),
        (
            {"url": "kafka://shop@kafka", "topic": "orders", "password": "env:SECRET", "sasl_mechanism": "GSSAPI"},
            "sasl_mechanism: must be one of",
        ),
        ({"url": "kafka://kafka", "topic": "orders", "ca_file": "ca.pem"}, "require TLS"),
        ({"url": "kafkas://kafka", "topic": "orders", "client_key": "key.pem"}, "client_key: requires client_cert"),
        ({"url": "kafkas://kafka", "topic": "orders", "client_cert": "/nowhere.pem"}, "client_cert: cannot load"),
    ],
)
def test_config_error_is_reported_without_secrets(table: dict[str, Any], words: str) -> None:
    with pytest.raises(ConfigurationError) as caught:
        build_destination("bus", table, ENVIRONMENT)

    assert words in str(caught.value)
    assert "s3cret" not in str(caught.value)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("table", "strangers"),
    [
        ({"url": "https://erp.example/", "secrets": []}, {"amqp", "confluent_kafka", "redis"}),
        ({"url": "kafka://kafka", "topic": "orders"}, {"amqp", "redis"}),
        ({"url": "amqp://rabbit/"}, {"redis"}),
        ({"url": "redis://redis/", "stream": "orders"}, {"amqp"}),
    ],
)
def test_only_configured_broker_client_is_imported(table: dict[str, Any], strangers: set[str]) -> None:
    code = f"""import sys
from outbox_mail.events.destinations.registry import build_destination
build_destination("bus", {table}, {{}})
sys.exit(bool({strangers} & set(sys.modules)))"""

    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0
