"""Validate custom email headers and encode non-ASCII header text."""

from outbox_mail.mail.headers.fields import (
    HeaderError,
    can_send_unencoded,
    is_message_id,
    normalize_headers,
    validate_headers,
)

__all__ = ["HeaderError", "can_send_unencoded", "is_message_id", "normalize_headers", "validate_headers"]
