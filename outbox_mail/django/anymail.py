"""Honour or refuse the message attributes that django-anymail defines, without importing it.

Source: https://github.com/anymail/django-anymail (``BasePayload`` in ``anymail/backends/base.py``, version 15.3).
"""

from __future__ import annotations

from collections.abc import Mapping
from copy import copy
from dataclasses import dataclass
from datetime import UTC, date, datetime, time
from typing import Any, Final

from django.conf import settings
from django.core.mail import EmailMessage
from django.utils import timezone

from outbox_mail.errors import InvalidRequestError
from outbox_mail.mail.prerendered.addresses import convert_address
from outbox_mail.mail.sender_domains import get_producer_sender_domains
from outbox_mail.outbox.write.caller_warnings import warn_caller
from outbox_mail.outbox.write.options import validate_datetime, validate_tags

_BATCH_ATTRIBUTES: Final = ("merge_data", "merge_metadata", "merge_headers")
_TRACKING_ATTRIBUTES: Final = ("track_opens", "track_clicks")
_UNSUPPORTED_ATTRIBUTES: Final = {
    **dict.fromkeys(("template_id", "merge_global_data"), "Render the email in your application"),
    **dict.fromkeys(_BATCH_ATTRIBUTES, "Send one email per recipient"),
    **dict.fromkeys(_TRACKING_ATTRIBUTES, "Turn tracking on in your provider's account instead"),
    "metadata": "Use tags or the entity option instead",
    "esp_extra": "Set the provider's options in its URL instead",
}
"""The attributes that must be unset, empty or false, and what to do instead."""
_OPTIONAL_ATTRIBUTES: Final = ("metadata", "esp_extra", *_TRACKING_ATTRIBUTES, "tags", "send_at", "envelope_sender")
"""The attributes that affect neither an email's content nor its recipients."""


@dataclass(frozen=True, kw_only=True, slots=True)
class AnymailOptions:
    """What a message's Anymail attributes ask for. An attribute that is unset is None."""

    tags: list[str] | None
    send_at: datetime | None
    envelope_sender: str | None
    disables_tracking: bool


def apply_send_defaults(message: EmailMessage) -> EmailMessage:
    """Return a copy of the message that includes Anymail's ``SEND_DEFAULTS`` setting.

    As in Anymail, lists and dicts are combined, and an attribute that is None cancels its default.
    """
    defaults = _get_setting("SEND_DEFAULTS")
    if not defaults:
        return message
    message = copy(message)
    for name, default in defaults.items():
        if name in {"alternatives", "attachments"} and default:
            raise InvalidRequestError(name, "is not supported in Anymail's SEND_DEFAULTS", "Attach it to each message")
        value = getattr(message, name, object)
        if _is_unset_marker(value):
            setattr(message, name, default)
        elif isinstance(value, Mapping) and isinstance(default, Mapping):
            setattr(message, name, {**default, **value})
        elif isinstance(value, (list, tuple)) and isinstance(default, (list, tuple)):
            setattr(message, name, [*default, *value])
    return message


def ignores_unsupported_features() -> bool:
    """Return whether Anymail's ``IGNORE_UNSUPPORTED_FEATURES`` setting is on."""
    return bool(_get_setting("IGNORE_UNSUPPORTED_FEATURES"))


def drop_unsupported_attributes(message: EmailMessage) -> EmailMessage:
    """Return the message without the optional attributes that would be refused, and warn about each of them."""
    for name in _OPTIONAL_ATTRIBUTES:
        value = _get_attribute(message, name)
        if value is None:
            continue
        probe = EmailMessage()
        setattr(probe, name, value)
        try:
            read_anymail_options(probe)
        except InvalidRequestError as error:
            # A log record could itself be sent by email, with the same SEND_DEFAULTS.
            warn_caller(f"{name}: the email is sent without this Anymail attribute. {error.advice}")
            message = copy(message)
            setattr(message, name, None)
    return message


def read_anymail_options(message: EmailMessage) -> AnymailOptions:
    """Return the message's Anymail options. Raises ``InvalidRequestError`` for one that cannot be honoured."""
    for name, advice in _UNSUPPORTED_ATTRIBUTES.items():
        value = _get_attribute(message, name)
        # Even an empty batch attribute asks for a separate email to each recipient.
        if value or (value is not None and name in _BATCH_ATTRIBUTES):
            raise InvalidRequestError(
                name,
                "this Anymail option, which the message or SEND_DEFAULTS sets, is not supported",
                f"{advice}, or send this message with an Anymail backend",
            )
    return AnymailOptions(
        tags=_convert_tags(_get_attribute(message, "tags")),
        send_at=validate_datetime("send_at", _convert_send_at(_get_attribute(message, "send_at"))),
        envelope_sender=_convert_envelope_sender(_get_attribute(message, "envelope_sender")),
        disables_tracking=any(_get_attribute(message, name) is not None for name in _TRACKING_ATTRIBUTES),
    )


def _get_setting(name: str) -> Any:
    return getattr(settings, "ANYMAIL", {}).get(name, getattr(settings, f"ANYMAIL_{name}", None))


def _get_attribute(message: EmailMessage, name: str) -> Any:
    value = getattr(message, name, None)
    if _is_unset_marker(value):
        return None
    return value


def _is_unset_marker(value: object) -> bool:
    # Depending on its version, Anymail marks an unset attribute with a class or a plain object.
    return type(value) in {type, object}


def _convert_tags(value: Any) -> list[str] | None:
    if value is None:
        return None
    if isinstance(value, (list, tuple)):
        value = [str(tag) if isinstance(tag, int) else tag for tag in value]
    return validate_tags(value)


def _convert_send_at(value: Any) -> datetime | None:
    """Convert a datetime, date or POSIX timestamp. Naive values are in Django's current time zone."""
    if value is None:
        return None
    if isinstance(value, datetime):
        moment = value
    elif isinstance(value, date):
        moment = datetime.combine(value, time.min)
    else:
        try:
            moment = datetime.fromtimestamp(value, UTC)
        except (TypeError, ValueError, OverflowError, OSError):
            raise InvalidRequestError(
                "send_at", "the value is not a valid time", "Pass a datetime, a date or a POSIX timestamp in seconds"
            ) from None
    if moment.utcoffset() is None:
        return moment.replace(tzinfo=timezone.get_current_timezone())
    return moment


def _convert_envelope_sender(value: object) -> str | None:
    if value is None:
        return None
    address = convert_address(value)
    if address.error is not None:
        raise InvalidRequestError("envelope_sender", address.error.problem, address.error.advice)
    domains = get_producer_sender_domains()
    if domains is not None and not domains.is_allowed(address.envelope):
        raise InvalidRequestError(
            "envelope_sender",
            "the domain is not an allowed sender domain",
            f"Use one of {', '.join(sorted(domains.allowed))}",
        )
    return address.envelope
