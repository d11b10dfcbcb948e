"""A Django project moves a reminder that it sent through the email backend."""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from typing import Any

import pytest
from django.db import connection
from django.test import override_settings

from outbox_mail import get_email_statuses
from tests.integration.django.smtp_backends import Backends
from tests.support.guides import read_section

pytestmark = pytest.mark.quick

DAY = timedelta(days=1)


def test_guide_moves_a_reminder(backends: Backends) -> None:
    section = read_section("use-with-django", "Schedule and cancel an email")
    [snippet] = re.findall(r"```python\n(.*?)```", section, re.DOTALL)
    names: dict[str, Any] = {}
    exec(snippet, names)
    next_week = datetime.now(UTC) + 7 * DAY

    with override_settings(EMAIL_BACKEND="outbox_mail.django.EmailBackend"):
        for starts_at in (next_week, next_week + DAY):
            names["schedule_reminder"](SimpleNamespace(id=7, email="ada@example.com", starts_at=starts_at))

    statuses = get_email_statuses(connection, entities=[("appointment_reminder", 7)])
    assert [(each.state, each.send_at) for each in statuses] == [
        ("cancelled", next_week - DAY),
        ("scheduled", next_week),
    ]
