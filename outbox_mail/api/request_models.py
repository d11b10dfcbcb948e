"""Pydantic models for request bodies, used for validation and the OpenAPI document."""

import re
from datetime import datetime
from typing import Annotated, Any, Final

from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    PlainValidator,
    ValidationError,
    WithJsonSchema,
)

from outbox_mail.api.problem_details import ApiProblem
from outbox_mail.config.timestamps import parse_timestamp
from outbox_mail.constants import MAX_ATTACHMENTS, MAX_RECIPIENTS
from outbox_mail.mail.templates.names import PLAIN
from outbox_mail.operations.auth.api_tokens import CALLER_TAG_PREFIX
from outbox_mail.outbox.write.missing_ids import remove_addresses
from outbox_mail.outbox.write.options import resolve_priority_name
from outbox_mail.text import suggest_close_match

_MAX_TAGS: Final = 19
"""The maximum number of tags in a request. A message can have 20 tags, but the API adds one to identify the client."""
_MAX_KEY_LENGTH: Final = 200
"""The maximum length of an idempotency key. It leaves room for the caller's name, which is added as a prefix."""
_MISSING_ID: Final = re.compile(r"undefined|\[object Object\]|(?<![a-zA-Z0-9])null(?![a-zA-Z0-9])")
"""What other languages print for a missing value. ``enqueue()`` and ``emit()`` refuse Python's "None"."""


def _parse_timestamp(value: object) -> datetime:
    try:
        moment = parse_timestamp(value if isinstance(value, str) else "")
    except ValueError:
        raise ValueError("must be an ISO 8601 timestamp, such as 2026-07-01T09:30:00Z") from None
    if moment.utcoffset() is None:
        raise ValueError("must include a time zone, such as Z or +03:00")
    return moment


def _validate_tag(value: object) -> object:
    if isinstance(value, str) and value.startswith(CALLER_TAG_PREFIX):
        raise ValueError(
            f"tags that begin with {CALLER_TAG_PREFIX} are reserved for identifying the caller. Choose a different tag"
        )
    return value


def _validate_idempotency_key(text: str) -> str:
    # A stringified missing id would give unrelated emails the same key.
    if found := _MISSING_ID.search(remove_addresses(text)):
        raise ValueError(
            f"contains {found[0]!r}, which suggests that the key was built from a missing value. Build "
            "the key from a real id"
        )
    return text


Timestamp = Annotated[
    datetime, PlainValidator(_parse_timestamp), WithJsonSchema({"type": "string", "format": "date-time"})
]
Entity = Annotated[list[str | int], Field(min_length=2, max_length=2)]
Priority = Annotated[
    int,
    Field(ge=1, le=3),
    BeforeValidator(resolve_priority_name),
    WithJsonSchema(
        {
            "anyOf": [
                {"type": "integer", "minimum": 1, "maximum": 3},
                {"type": "string", "enum": ["high", "normal", "bulk"]},
            ]
        }
    ),
]
Version = Annotated[int, Field(ge=1, le=32767)]
Key = Annotated[str, Field(min_length=1, max_length=_MAX_KEY_LENGTH), AfterValidator(_validate_idempotency_key)]


class _StrictModel(BaseModel):
    """Base model that disables type coercion and rejects unknown fields."""

    model_config = ConfigDict(extra="forbid", strict=True)


class Mailbox(_StrictModel):
    """An email address with an optional display name. The name may be any text, and never adds a recipient."""

    address: str
    name: str | None = None


class Account(_StrictModel):
    """A tenant of your application. Its entities, idempotency keys and ordering keys are its own."""

    id: str | int = Field(description="The tenant's id or slug, such as `acme` or `42`.")


class SharedEntity(_StrictModel):
    """An entity that was emitted without an account, such as a product in a catalogue that all tenants use."""

    shared: Entity


_ACCOUNT_DESCRIPTION: Final = 'The tenant of your application. `"acme"` and `{"id": "acme"}` name the same one.'

Address = str | Mailbox
Addresses = str | Mailbox | Annotated[list[str | Mailbox], Field(max_length=MAX_RECIPIENTS)]
"""One address or a list of addresses. An oversized list is rejected before its items are validated."""


class File(_StrictModel):
    """An attachment, given as a storage reference or as inline content."""

    filename: str
    content_type: str | None = Field(None, description="The MIME type. Guessed from the file name by default.")
    storage_ref: str | None = Field(
        None,
        description="The URL of an existing file. It must be inside the attachment store configured for the token.",
    )
    content: str | None = Field(
        None, description="The content of the file, encoded in base64.", json_schema_extra={"contentEncoding": "base64"}
    )
    content_id: str | None = Field(None, description="The id of an inline image, referenced in HTML as `cid:…`.")


class Message(_StrictModel):
    """An email to enqueue."""

    template: str | None = Field(None, description="The template's name. Required unless `subject` is given.")
    to: Addresses = Field(
        description="The recipients. Give an address (`ayse@example.com`, `Ayşe <ayse@example.com>`), a "
        "`Mailbox` object, or a list of these."
    )
    cc: Addresses | None = None
    bcc: Addresses | None = None
    parameters: dict[str, Any] | None = Field(None, description="The template parameters.")
    subject: str | None = Field(
        None,
        description="The subject of an email that has no template. Requires `text` or `html`, and a token whose "
        f"templates include `{PLAIN}`.",
    )
    text: str | None = Field(None, description="The plain-text body of an email that has no template.")
    html: str | None = Field(None, description="The HTML body of an email that has no template. Sent as given.")
    sensitive: list[str] | None = Field(
        None, description="Names of sensitive parameters, in addition to those that the template declares."
    )
    schema_version: Version | None = Field(
        None, description="The version of the parameter schema, if the template supports several."
    )
    locale: str | None = Field(None, description="The recipient's locale, such as `tr-TR`.")
    sender: Address | None = Field(
        None,
        description="The From address. Defaults to the sender set in the template, or else to the default sender "
        "of the service.",
    )
    reply_to: Addresses | None = None
    headers: dict[str, str | None] | None = Field(
        None, description="Additional email headers. Only `In-Reply-To` and `References` may be null, which omits them."
    )
    attachments: Annotated[list[File], Field(max_length=MAX_ATTACHMENTS)] | None = None
    priority: Priority | None = Field(
        None, description="The delivery priority: `high` (1), `normal` (2) or `bulk` (3)."
    )
    send_at: Timestamp | None = Field(None, description="The earliest time to send the email.")
    expires_at: Timestamp | None = Field(None, description="The time after which the email is no longer sent.")
    ordering_key: str | None = Field(
        None,
        description="Emails with the same key are sent in the order in which they were submitted. An email does not "
        "wait for one that is scheduled later than itself, and only bulk email waits for bulk email.",
    )
    category: str | None = Field(
        None,
        description="The kind of optional email, such as `newsletter`, from which the recipient can unsubscribe. "
        "The email must have one recipient.",
    )
    tags: Annotated[list[Annotated[str, BeforeValidator(_validate_tag)]], Field(max_length=_MAX_TAGS)] | None = Field(
        None, description="Labels for searching and filtering."
    )
    entity: Entity | None = Field(None, description='The related business entity, as type and id: `["order", 42]`.')
    account: Account | str | int | None = Field(None, description=_ACCOUNT_DESCRIPTION)
    idempotency_key: Key | None = Field(None, description="An alternative to the `Idempotency-Key` header.")


class Event(_StrictModel):
    """An integration event to emit."""

    type: str = Field(description="The event type, such as `order.cancelled`.")
    data: dict[str, Any] = Field(
        description="The event payload, up to 1 MB. Use ids instead of personal data such as names and addresses."
    )
    entity: Entity = Field(
        description='The type and id of the business entity that the event is about, such as `["order", 42]`. '
        "Events for the same entity are delivered in order."
    )
    requires: list[Entity | SharedEntity] | None = Field(
        None,
        description='Entities that the destination must have first, such as `[["customer", 7]]`. The event waits only '
        "while an entity's creation there is outstanding or rejected.",
    )
    after: list[Entity | SharedEntity] | None = Field(
        None,
        description='Related entities, such as `[["customer", 7]]`. At each destination, the event waits for the '
        "events that were emitted for them before it.",
    )
    replaces: list[str] | None = Field(
        None,
        description='Up to 100 exact event types, such as `["order.changed"]`. The event replaces the waiting and '
        "rejected events of those types for its entity, but goes ahead of other events only after a rejection. "
        "The token must be allowed to emit each type.",
    )
    retries: list[str] | None = Field(
        None,
        description='Up to 100 exact event types, such as `["order.paid"]`. If a rejected event of such a type blocks '
        "the entity, this event goes first, and the rejected one is tried again. The token must be allowed to emit "
        "each type.",
    )
    version: Version | None = Field(None, description="The schema version of the payload. Default: 1.")
    occurred_at: Timestamp | None = Field(None, description="When the event occurred, if earlier than the request.")
    priority: Priority | None = Field(
        None, description="The delivery priority: `high` (1), `normal` (2) or `bulk` (3)."
    )
    account: Account | str | int | None = Field(None, description=_ACCOUNT_DESCRIPTION)
    idempotency_key: Key | None = Field(None, description="An alternative to the `Idempotency-Key` header.")


class Cancellation(_StrictModel):
    """The emails to cancel, by `id`, `idempotency_key`, `entity`, `recipient` or `tag`. They match all you give."""

    id: str | None = Field(None, description="The id of the email.")
    idempotency_key: Key | None = Field(None, description="The key that the email was enqueued with.")
    entity: Entity | None = Field(None, description='The entity of the emails, as type and id: `["order", 42]`.')
    recipient: str | None = Field(
        None, description="An address. It selects the emails that have no other To recipient."
    )
    tag: Annotated[str | None, BeforeValidator(_validate_tag)] = Field(
        None, description="One of the tags that the emails were enqueued with."
    )
    account: Account | str | int | None = Field(
        None,
        description="The account of the emails. No other email is selected, even by `id`. Without it, `id` selects any "
        "email, and the other fields select only emails that have no account.",
    )
    all_accounts: bool | None = Field(
        False, description="Whether `tag` or `recipient` selects among the emails of all accounts."
    )
    template: str | None = Field(
        None, description="The template's name. Without it, `entity` selects all of the entity's emails."
    )
    free_sent_keys: bool | None = Field(
        False,
        description="Whether the emails that are too late to cancel free their idempotency keys too. "
        "Use `true` to send a moved reminder even if the old one has gone out.",
    )


_MAX_ERRORS: Final = 1000


def validate_request[RequestModel: (Message, Event, Cancellation)](
    model: type[RequestModel], value: Any, prefix: str = ""
) -> RequestModel:
    """Validate parsed JSON and return it as an instance of ``model``.

    Raises ``ApiProblem`` with the path of the invalid field. For an item in a batch, ``prefix`` is the start of that
    path, such as ``messages[3]``.
    """
    try:
        return model.model_validate(value)
    except ValidationError as error:
        if error.error_count() > _MAX_ERRORS:
            raise ApiProblem(
                422,
                f"{prefix or 'The body'}: {error.error_count()} validation errors. "
                "Check the request against the schema at /openapi.json",
            ) from None
        failures = error.errors(include_url=False, include_input=False)
    paths = [_resolve_error_path(failure["loc"], value, missing=failure["type"] == "missing") for failure in failures]
    # For a union, report the likely intended member: the deepest error, preferring one whose type matched.
    path, failure = max(
        zip(paths, failures, strict=True), key=lambda found: (len(found[0]), not found[1]["type"].endswith("_type"))
    )
    field = prefix + "".join(f"[{part}]" if isinstance(part, int) else f".{part[:100]}" for part in path)
    field = field.removeprefix(".")
    kind = failure["type"]
    if kind == "extra_forbidden":
        detail = _describe_unknown_field(str(path[-1]), model if len(path) == 1 else None)
    else:
        detail = failure["msg"].removeprefix("Value error, ")
    if kind.endswith("_type") and len(path) == 1 and (description := model.model_fields[str(path[0])].description):
        detail += f". {description}"
    raise ApiProblem(422, f"{field or 'The body'}: {detail}", field=field or None)


def _resolve_error_path(location: tuple[int | str, ...], value: Any, *, missing: bool) -> list[int | str]:
    """Convert a pydantic error location to a path in the request JSON, dropping the names of union members."""
    path: list[int | str] = []
    for part in location:
        if part in value if isinstance(value, dict) else isinstance(value, list) and isinstance(part, int):
            value = value[part]
            path.append(part)
    return [*path, location[-1]] if missing else path


def _describe_unknown_field(name: str, model: type[BaseModel] | None) -> str:
    known = list(model.model_fields) if model else []
    hint = suggest_close_match(name[:100], known) or (known and f"Valid fields: {', '.join(known)}")
    return f"there is no such field. {hint}" if hint else "there is no such field"
