"""A Django project moves and cancels scheduled email."""

import re
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from typing import Any

import pytest
from django.core.mail import EmailMessage
from django.db import connection, transaction
from django.test import override_settings

from outbox_mail import IdempotencyKeyError, cancel, get_email_statuses
from tests.support.guides import read_section
from tests.support.smtp_backends import Backends

pytestmark = pytest.mark.quick

DAY = timedelta(days=1)


def test_guide_moves_a_reminder(backends: Backends) -> None:
    section = read_section("use-with-django", "Schedule and cancel an email")
    [snippet] = re.findall(r"```python\n(.*?)```", section, re.DOTALL)
    names: dict[str, Any] = {}
    exec(snippet, names)
    next_week = datetime.now(UTC) + 7 * DAY

    for starts_at in (next_week - 8 * DAY, next_week, next_week + DAY):
        names["schedule_reminder"](SimpleNamespace(id=7, email="ada@example.com", starts_at=starts_at))

    statuses = get_email_statuses(connection, entities=[("appointment_reminder", 7)])
    assert [(each.state, each.send_at) for each in statuses] == [
        ("cancelled", next_week - DAY),
        ("scheduled", next_week),
    ]
    with connection.cursor() as cursor:
        cursor.execute("SELECT expires_at FROM email_messages WHERE status = 'PENDING'")
        assert cursor.fetchall() == [(next_week + DAY,)]


def test_email_scheduled_through_the_backend_can_be_cancelled(backends: Backends) -> None:
    entity = ("appointment_reminder", 7)
    message: Any = EmailMessage("Your appointment", "See you soon.", to=["ada@example.com"])
    message.send_at = datetime.now(UTC) + DAY
    message.outbox_options = {"entity": entity}
    with override_settings(EMAIL_BACKEND="outbox_mail.django.EmailBackend"):
        message.send()

    cancel(connection, entity=entity, free_sent_keys=True)

    [status] = get_email_statuses(connection, entities=[entity])
    assert status.state == "cancelled"
    assert status.send_at == message.send_at


def test_backend_refuses_the_key_of_a_waiting_email_for_another_time(backends: Backends) -> None:
    message: Any = EmailMessage("Your appointment", "See you soon.", to=["ada@example.com"])
    message.outbox_options = {"idempotency_key": "reminder-7"}
    message.send_at = tomorrow = datetime.now(UTC) + DAY
    with override_settings(EMAIL_BACKEND="outbox_mail.django.EmailBackend"), transaction.atomic():
        message.send()
        message.send_at += 7 * DAY
        with pytest.raises(IdempotencyKeyError):
            message.send()

    assert [each.send_at for each in get_email_statuses(connection, idempotency_keys=["reminder-7"])] == [tomorrow]
