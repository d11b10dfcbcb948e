"""Sets the envelope sender to which mail servers return bounces, as configured by the ``bounces_to`` option."""

import re
from dataclasses import replace
from typing import Final
from uuid import UUID

from outbox_mail.errors import ConfigurationError
from outbox_mail.mail.providers.base import ComposedEmail
from outbox_mail.mail.providers.smtp.envelope import is_valid_smtp_address

_ID_PLACEHOLDER: Final = "{id}"
_MAX_LOCAL_PART_CHARS: Final = 64  # RFC 5321 §4.5.3.1.1
_LOCAL_PART: Final = re.compile(r"[\w+=-]+(?:\.[\w+=-]+)*", re.ASCII)
_FROM_HEADER: Final = re.compile(rb"^From:(.*(?:\n[ \t].*)*)", re.MULTILINE)


def validate_bounce_address(pattern: str) -> None:
    """Raise ``ConfigurationError`` unless ``pattern`` is an ASCII address, optionally with ``{id}`` before the @."""
    local_part, _, domain = pattern.rpartition("@")
    local_part = local_part.replace(_ID_PLACEHOLDER, UUID(int=0).hex)
    if not (_LOCAL_PART.fullmatch(local_part) and is_valid_smtp_address(f"{local_part}@{domain}")):
        raise ConfigurationError(
            "provider URL: bounces_to must be an ASCII address without a display name. Use the form "
            "bounces@example.com or bounces+{id}@example.com"
        )
    if len(local_part) > _MAX_LOCAL_PART_CHARS:
        raise ConfigurationError(
            f"provider URL: bounces_to has {len(local_part)} characters before the @, counting 32 for {{id}}, but "
            f"SMTP allows {_MAX_LOCAL_PART_CHARS}. Use a shorter address"
        )


def apply_bounce_address(mail: ComposedEmail, pattern: str | None) -> ComposedEmail:
    """Return the email with the bounce address as its envelope sender.

    An email is returned unchanged if the application gave it an envelope sender that differs from its From address.
    """
    if pattern is None or not _is_envelope_sender_the_author(mail):
        return mail
    return replace(mail, envelope_sender=pattern.replace(_ID_PLACEHOLDER, mail.id.hex))


def _is_envelope_sender_the_author(mail: ComposedEmail) -> bool:
    header = _FROM_HEADER.search(mail.data)
    author = header[1].strip().decode(errors="replace") if header else ""
    return author == mail.envelope_sender or author.endswith(f"<{mail.envelope_sender}>")
