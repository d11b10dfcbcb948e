"""Serialize a Django email as Django's SMTP backend does."""

from __future__ import annotations

import inspect
from email import policy
from typing import Any

import django
from django.core.mail import EmailMessage

from outbox_mail.mail.prerendered.mime import SerializedEmail, parse_serialized_email


def serialize_email(message: EmailMessage) -> SerializedEmail:
    """Serialize the result of ``message.message()``."""
    # A subclass written for an earlier version of Django may not accept a policy.
    takes_policy = django.VERSION >= (6, 0) and inspect.signature(message.message).parameters
    options: dict[str, Any] = {"policy": policy.SMTP} if takes_policy else {}
    return parse_serialized_email(message.message(**options).as_bytes())
