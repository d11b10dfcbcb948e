"""The public API for writing an email provider plug-in."""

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

# These require the http extra.
lazy from outbox_mail.mail.providers.http.provider import (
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
