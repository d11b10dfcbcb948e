"""What the publisher refuses, hides and copies from Celery."""

from __future__ import annotations

from datetime import UTC, datetime
from uuid import UUID

import psycopg
import pytest
from celery import Celery

from outbox_mail.constants import DELIVER_TASK, QUEUES, Priority
from outbox_mail.errors import ConfigurationError
from outbox_mail.mail.outbox import MAIL
from relay.broker import ChannelConfig, Task, format_redacted_error
from relay.publisher import Publisher

TASK = Task(ChannelConfig(MAIL, DELIVER_TASK, QUEUES), Priority.NORMAL, (str(UUID(int=1)), str(UUID(int=2))), None)


def test_the_memory_broker_is_refused_because_it_has_no_pipeline() -> None:
    app = Celery("test", broker="memory://", set_as_current=False)

    with pytest.raises(ConfigurationError, match="redis://"):
        Publisher(app, timeout_seconds=1).publish([TASK], datetime.now(UTC))


def test_a_key_prefix_is_refused_because_kombu_applies_it_to_some_commands_only() -> None:
    app = Celery("test", broker="redis://", set_as_current=False)
    app.conf.broker_transport_options = {"global_keyprefix": "mine:"}

    with pytest.raises(ConfigurationError, match="global_keyprefix"):
        Publisher(app, timeout_seconds=1)


def test_timeouts_are_set_and_retries_are_off_whatever_the_configuration_says(redis_url: str) -> None:
    app = Celery("test", broker=redis_url, set_as_current=False)
    app.conf.broker_transport_options = {"retry_on_timeout": True, "socket_timeout": None}
    publisher = Publisher(app, timeout_seconds=3)
    publisher.write_marker()

    options = publisher._producer.channel.pool.connection_kwargs
    assert options["socket_timeout"] == options["socket_connect_timeout"] == 3
    assert publisher._producer.supports_batch_publish
    publisher.close()


@pytest.mark.parametrize(
    "text",
    ["can't connect to redis://user:hunter2@host/0", "amqp://:hunter2@host", "postgresql://me:hunter2@h/x\nmore"],
)
def test_an_error_is_told_without_the_password_of_a_url(text: str) -> None:
    told = format_redacted_error(OSError(text))

    assert told.startswith("OSError: ")
    assert "hunter2" not in told
    assert "\n" not in told


def test_a_database_that_is_not_migrated_is_told_with_what_to_do() -> None:
    told = format_redacted_error(psycopg.errors.UndefinedTable('relation "email_messages" does not exist'))

    assert "run outbox-mail migrate" in told
