"""Read the message attributes that django-anymail defines, without importing it.

An attribute that the outbox cannot honour is ignored with a warning, unless the email would be wrong without it.

Source: https://github.com/anymail/django-anymail (``BasePayload`` in ``anymail/backends/base.py``, version 15.3).
"""

import re
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from copy import copy
from dataclasses import dataclass
from datetime import UTC, date, datetime, time
from typing import Any, Final

from django.conf import settings
from django.core.mail import EmailMessage
from django.utils import timezone

from outbox_mail.django.error_reports import is_error_report
from outbox_mail.django.failure_log import warn_ignored
from outbox_mail.errors import InvalidRequestError
from outbox_mail.mail.prerendered.addresses import convert_address
from outbox_mail.mail.sender_domains import get_producer_sender_domains
from outbox_mail.outbox.write.options import MAX_TAGS, validate_datetime, validate_tags

_CONTENT_ATTRIBUTES: Final = ("template_id", "merge_global_data", "merge_data", "merge_headers")
_BATCH_ATTRIBUTES: Final = ("merge_data", "merge_metadata", "merge_headers")
"""Even when empty, these ask for a separate email to each address in ``to``."""
_TRACKING_ATTRIBUTES: Final = ("track_opens", "track_clicks")
_IGNORED_ATTRIBUTES: Final = {
    **dict.fromkeys(_TRACKING_ATTRIBUTES, "Turn tracking on in your provider's account instead"),
    **dict.fromkeys(("metadata", "merge_metadata"), "Use tags or the entity option instead"),
    "esp_extra": "Set the provider's options in its URL instead",
}
"""The attributes that are ignored unless they are empty or false, and what to do instead."""
_REFUSED_TEST_MODES: Final = (
    "o:testmode",  # Mailgun
    "SandboxMode",  # Mailjet
    "mail_settings.sandbox_mode.enable",  # SendGrid
)
_TEST_MODE_SWITCHES: Final = (*_REFUSED_TEST_MODES, "headers.X-Sib-Sandbox")  # Brevo
_REFUSED_ESP_EXTRA: Final = (
    # Stored templates
    "template",
    "template_id",
    "template_name",
    "templateId",
    "TemplateId",
    "TemplateID",
    "TemplateAlias",
    "content.template_id",
    # Merge data
    "message.global_merge_vars",
    "message.merge_vars",
    "params",
    "recipient-variables",
    "substitution_data",
    *_REFUSED_TEST_MODES,
)
"""The providers' own parameters that change an email's content or who receives it. A dot separates nested keys."""
_POSTMARK_TEST_TOKEN: Final = "POSTMARK_API_TEST"  # noqa: S105 - a published value
_MERGE_FIELD: Final = re.compile(r"\{\{[^{}]*\}\}|\[\[[^\[\]]*\]\]|\*\|[^|]*\|\*|%recipient\.[\w.-]+%|\{\$\w+\}")
"""The placeholders that providers replace with merge data, such as ``{{ name }}`` and ``*|NAME|*``."""
_USE_ANYMAIL: Final = "or send this message with an Anymail backend"


class SandboxModeError(InvalidRequestError):
    """Raised for an email in a provider's test mode. The backend logs it and skips that email."""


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
        value = getattr(message, name, object)
        if value is None or default is None:
            continue
        advice = _find_reason_to_skip_default(message, name, default)
        if advice is not None:
            warn_ignored(name, advice)
        elif name == "attachments":
            _prepend_attachments(message, default)
        elif _is_unset_marker(value):
            setattr(message, name, default)
        elif isinstance(value, Mapping) and isinstance(default, Mapping):
            setattr(message, name, {**default, **value})
        elif isinstance(value, (list, tuple)) and isinstance(default, (list, tuple)):
            setattr(message, name, [*default, *value])
    return message


def validate_send_defaults() -> None:
    """Raise ``InvalidRequestError`` if the backend would refuse every email because of ``SEND_DEFAULTS``."""
    message = EmailMessage()
    defaults = _get_setting("SEND_DEFAULTS") or {}
    for name, default in defaults.items():
        if name in {"template_id", "merge_data", "merge_headers", "esp_extra"}:
            setattr(message, name, default)
    _reject_required_attributes(message)


def read_anymail_options(message: EmailMessage) -> AnymailOptions:
    """Return the message's Anymail options, and warn about each one that is unsupported or invalid.

    Raises ``InvalidRequestError`` if ignoring an option would change the content or who sees it.
    """
    _reject_required_attributes(message)
    for name, advice in _IGNORED_ATTRIBUTES.items():
        if _get_attribute(message, name):
            warn_ignored(name, advice)
    tracking = [_get_attribute(message, name) for name in _TRACKING_ATTRIBUTES]
    return AnymailOptions(
        tags=_convert_or_ignore(message, "tags", _convert_tags),
        send_at=_convert_or_ignore(message, "send_at", _convert_send_at),
        envelope_sender=_convert_or_ignore(message, "envelope_sender", _convert_envelope_sender),
        disables_tracking=any(value is not None and not value for value in tracking),
    )


def drop_esp_extra(message: EmailMessage) -> EmailMessage:
    """Return the message without ``esp_extra``, and warn if it had any.

    Raises ``SandboxModeError`` if it selects a test mode.
    """
    _reject_test_mode(message)
    if not _get_attribute(message, "esp_extra"):
        return message
    warn_ignored("esp_extra", _IGNORED_ATTRIBUTES["esp_extra"])
    message = copy(message)
    message.esp_extra = None
    return message


def combine_tags(message_tags: Iterable[str], option_tags: Iterable[str]) -> list[str]:
    """Return a message's tags followed by those of the ``tags`` option. Only the message's are dropped to fit."""
    option_tags = list(option_tags)
    tags = list(dict.fromkeys([*message_tags, *option_tags]))
    if len(tags) <= MAX_TAGS:
        return tags
    warn_ignored("tags", f"Only {MAX_TAGS} tags were kept. Use fewer, counting those of the tags option")
    own_tags = [tag for tag in tags if tag not in option_tags]
    return [*own_tags[: MAX_TAGS - len(option_tags)], *option_tags]


def ignores_unsupported_features() -> bool:
    """Return whether Anymail's ``IGNORE_UNSUPPORTED_FEATURES`` setting is on."""
    return bool(_get_setting("IGNORE_UNSUPPORTED_FEATURES"))


def _get_setting(name: str) -> Any:
    anymail = getattr(settings, "ANYMAIL", None) or {}
    return anymail.get(name, getattr(settings, f"ANYMAIL_{name}", None))


def _find_reason_to_skip_default(message: EmailMessage, name: str, default: Any) -> str | None:
    """Return advice if the email is right without a default that cannot be applied to it. Otherwise return None."""
    if name in {*_CONTENT_ATTRIBUTES, *_BATCH_ATTRIBUTES, "esp_extra"} and is_error_report():
        return "This entry of SEND_DEFAULTS does not apply to error reports"
    if name == "alternatives" and default:
        return "Attach alternatives to each message, not in SEND_DEFAULTS"
    if name == "merge_global_data" and default and not _has_merge_field(message, default):
        return "The email has no placeholder for the merge data in SEND_DEFAULTS"
    return None


def _has_merge_field(message: EmailMessage, keys: Iterable[object]) -> bool:
    texts = [message.subject, message.body]
    for content, _mimetype in getattr(message, "alternatives", ()):
        texts.append(content)
    fields = " ".join(_MERGE_FIELD.findall("\n".join(map(str, texts)))).lower()
    return any(re.search(rf"\b{re.escape(str(key).lower())}\b", fields) for key in keys)


def _prepend_attachments(message: Any, attachments: Iterable[Any]) -> None:
    own_attachments = message.attachments
    message.attachments = []
    for attachment in attachments:
        if isinstance(attachment, (list, tuple)):
            message.attach(*attachment)
        else:
            message.attach(attachment)
    message.attachments.extend(own_attachments)


def _reject_required_attributes(message: EmailMessage) -> None:
    """Raise ``InvalidRequestError`` for an unsupported attribute without which the email would be wrong."""
    for name in _CONTENT_ATTRIBUTES:
        if _get_attribute(message, name):
            raise InvalidRequestError(
                name,
                "the message or SEND_DEFAULTS sets this Anymail option, but the outbox cannot apply providers' "
                "templates or merge data",
                f"Render each recipient's email in your application, {_USE_ANYMAIL}",
            )
    for name in _BATCH_ATTRIBUTES:
        if _get_attribute(message, name) is not None and len(message.to) > 1:
            raise InvalidRequestError(
                name,
                "the message or SEND_DEFAULTS asks for a batch send, but the recipients would see each other",
                f"Send one email per recipient, {_USE_ANYMAIL}",
            )
    esp_extra = _get_attribute(message, "esp_extra")
    for path in _REFUSED_ESP_EXTRA:
        if _is_enabled(esp_extra, path) and not ignores_unsupported_features():
            raise InvalidRequestError(
                "esp_extra",
                f"the message or SEND_DEFAULTS sets {path!r}, which changes the content or who receives it",
                f"Remove it, {_USE_ANYMAIL}",
            )
    _reject_test_mode(message)


def _reject_test_mode(message: EmailMessage) -> None:
    """Raise ``SandboxModeError`` if ``esp_extra`` tells a provider to deliver nothing."""
    esp_extra = _get_attribute(message, "esp_extra")
    paths = [path for path in _TEST_MODE_SWITCHES if _is_enabled(esp_extra, path)]
    if isinstance(esp_extra, Mapping) and esp_extra.get("server_token") == _POSTMARK_TEST_TOKEN:
        paths.append("server_token")
    if paths:
        raise SandboxModeError(
            "esp_extra",
            f"the message or SEND_DEFAULTS selects a test mode with {paths[0]!r}, but the outbox would deliver it",
            f"Remove it, {_USE_ANYMAIL}",
        )


def _is_enabled(parameters: object, path: str) -> bool:
    value = parameters
    for key in path.split("."):
        if not isinstance(value, Mapping):
            return False
        value = value.get(key)
    # Mailgun's parameters are strings.
    return bool(value) and str(value).lower() not in {"no", "false"}


def _get_attribute(message: EmailMessage, name: str) -> Any:
    value = getattr(message, name, None)
    if _is_unset_marker(value):
        return None
    return value


def _is_unset_marker(value: object) -> bool:
    # Depending on its version, Anymail marks an unset attribute with a class or a plain object.
    return type(value) in {type, object}


def _convert_or_ignore[Value](message: EmailMessage, name: str, convert: Callable[[Any], Value]) -> Value | None:
    value = _get_attribute(message, name)
    if value is None:
        return None
    try:
        return convert(value)
    except InvalidRequestError as error:
        warn_ignored(name, f"Its value is invalid. {error.advice}")
        return None


def _convert_tags(value: Any) -> list[str]:
    """Return the valid tags, up to the limit. They may select a provider, so an invalid tag does not cancel them."""
    if not isinstance(value, (list, tuple, set, frozenset)):
        return validate_tags(value)
    tags = []
    for tag in value:
        with suppress(InvalidRequestError):
            tags += validate_tags([str(tag) if isinstance(tag, int) else tag])
    tags = tags[:MAX_TAGS]
    if len(tags) < len(value):
        warn_ignored("tags", f"Only valid tags were kept. Use up to {MAX_TAGS}, each a line of 1 to 100 characters")
    return tags


def _convert_send_at(value: Any) -> datetime | None:
    """Convert a datetime, date, ISO 8601 string or POSIX timestamp. Naive values are in Django's current time zone."""
    if isinstance(value, str):
        with suppress(ValueError):
            value = datetime.fromisoformat(value)
    if isinstance(value, datetime):
        moment = value
    elif isinstance(value, date):
        moment = datetime.combine(value, time.min)
    else:
        try:
            moment = datetime.fromtimestamp(value, UTC)
        except TypeError, ValueError, OverflowError, OSError:
            raise InvalidRequestError(
                "send_at", "the value is not a valid time", "Pass a datetime, a date or a POSIX timestamp in seconds"
            ) from None
    if moment.utcoffset() is None:
        moment = moment.replace(tzinfo=timezone.get_current_timezone())
    return validate_datetime("send_at", moment)


def _convert_envelope_sender(value: object) -> str:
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
