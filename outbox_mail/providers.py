"""The public API for writing an email provider plug-in."""

from importlib import import_module
from typing import TYPE_CHECKING

from outbox_mail.errors import ConfigurationError, ErrorClass, FailureScope, Overload, ProviderError
from outbox_mail.mail.providers.base import (
    ComposedEmail,
    Deadline,
    Provider,
    ProviderCapabilities,
    RecipientOutcome,
    RecipientState,
    SendResult,
)
from outbox_mail.mail.providers.capability_check import require_supported_content
from outbox_mail.mail.providers.email_parts import AttachedFile, Contact, EmailParts, split_email
from outbox_mail.mail.providers.http.error_rules import ErrorRule
from outbox_mail.net.http.response import HttpResponse

if TYPE_CHECKING:
    from outbox_mail.mail.providers.http.provider import (
        ApiRejection,
        ApiRequest,
        HttpProvider,
        derive_idempotency_token,
        encode_base64,
        encode_json,
    )

__all__ = [
    "ApiRejection",
    "ApiRequest",
    "AttachedFile",
    "ComposedEmail",
    "ConfigurationError",
    "Contact",
    "Deadline",
    "EmailParts",
    "ErrorClass",
    "ErrorRule",
    "FailureScope",
    "HttpProvider",
    "HttpResponse",
    "Overload",
    "Provider",
    "ProviderCapabilities",
    "ProviderError",
    "RecipientOutcome",
    "RecipientState",
    "SendResult",
    "derive_idempotency_token",
    "encode_base64",
    "encode_json",
    "require_supported_content",
    "split_email",
]


def __getattr__(name: str) -> object:
    """Import the HTTP provider classes on first use, because they require the ``http`` extra."""
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module("outbox_mail.mail.providers.http.provider"), name)
