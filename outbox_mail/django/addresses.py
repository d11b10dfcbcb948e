"""Convert the envelope addresses of a Django email, and reject only those that Django would reject."""

from __future__ import annotations

from email.errors import MessageError
from typing import Any

from django.core.mail import message as django_message
from django.core.mail.backends import smtp

from outbox_mail.errors import InvalidRequestError
from outbox_mail.mail.prerendered.addresses import ConvertedAddress, convert_address


def convert_envelope_address(field: str, value: object) -> ConvertedAddress:
    """Parse an SMTP envelope address. Raises ``InvalidRequestError`` only if Django would also reject it."""
    address = convert_address(value)
    if address.error is not None and not _is_accepted_by_django(value):
        raise InvalidRequestError(field, address.error.problem, address.error.advice)
    return address


def _is_accepted_by_django(value: Any) -> bool:
    # Skip the constructor, which needs SMTP settings.
    backend: Any = object.__new__(smtp.EmailBackend)
    try:
        if hasattr(backend, "prep_address"):
            backend.prep_address(value)
        else:
            django_message.sanitize_address(value, "utf-8")
    except (ValueError, MessageError):
        return False
    return True
