"""What callers may write: the fields of a message and of an event, with the types that JSON has.

The service's document is made of these classes, and so are its answers to what does not fit them.
"""

from __future__ import annotations

import re
from datetime import datetime
from typing import Annotated, Any, Final, TypeVar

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

from outbox_mail.api.problem_details import Problem
from outbox_mail.constants import MAX_ATTACHMENTS, MAX_RECIPIENTS
from outbox_mail.operations.auth.api_tokens import TAG
from outbox_mail.text import did_you_mean

_MOST_TAGS: Final = 19
"""One of a row's twenty says who asked."""
_LONGEST_KEY: Final = 200
"""In the row the caller's name stands before it."""
_NO_ID: Final = re.compile(r"undefined|\[object Object\]|(?<![a-zA-Z0-9])(?:null|None)(?![a-zA-Z0-9])")


def _moment(value: object) -> datetime:
    try:
        moment = datetime.fromisoformat(value if isinstance(value, str) else "")
    except ValueError:
        raise ValueError("it is no time. Write it as 2026-07-01T09:30:00Z") from None
    if moment.utcoffset() is None:
        raise ValueError("it has no time zone. Write it as 2026-07-01T09:30:00Z, or with +03:00")
    return moment


def _tag(value: object) -> object:
    if isinstance(value, str) and value.startswith(TAG):
        raise ValueError(f"tags that begin with {TAG} say who asked, and the service sets them")
    return value


def _key(text: str) -> str:
    # What programs write for an id that is not there: the next customer's mail would have the same key.
    if found := _NO_ID.search(text):
        raise ValueError(f"it has {found[0]!r} in it. Pass an id that is there")
    return text


Moment = Annotated[datetime, PlainValidator(_moment), WithJsonSchema({"type": "string", "format": "date-time"})]
Entity = Annotated[list[str | int], Field(min_length=2, max_length=2)]
Priority = Annotated[int, Field(ge=1, le=3)]
Version = Annotated[int, Field(ge=1, le=32767)]
Key = Annotated[str, Field(min_length=1, max_length=_LONGEST_KEY), AfterValidator(_key)]


class _Asked(BaseModel):
    """A number in quotes is no number, and nothing is passed over."""

    model_config = ConfigDict(extra="forbid", strict=True)


class Mailbox(_Asked):
    """An address, and the name that stands before it. The name needs no quotes."""

    address: str
    name: str | None = None


Address = str | Mailbox
Addresses = str | Mailbox | Annotated[list[str | Mailbox], Field(max_length=MAX_RECIPIENTS)]
"""Too long a list is refused before each of its values is looked at."""


class File(_Asked):
    """An attachment: either where the file is, or the file itself."""

    filename: str
    content_type: str | None = Field(None, description="Without it the file's name tells.")
    storage_ref: str | None = Field(None, description="Where it is, below the token's attachment store.")
    content: str | None = Field(
        None, description="The file in base64.", json_schema_extra={"contentEncoding": "base64"}
    )
    content_id: str | None = Field(None, description="For a picture that the HTML shows as `cid:…`.")


class Message(_Asked):
    """A mail that is wanted."""

    template: str = Field(description="The template's name.")
    to: Addresses = Field(description="`ayse@example.com`, `Ayşe <ayse@example.com>`, an object, or a list of them.")
    cc: Addresses | None = None
    bcc: Addresses | None = None
    parameters: dict[str, Any] | None = Field(None, description="What the template needs, by name.")
    sensitive: list[str] | None = Field(
        None, description="Parameters that are secret, by name, beside those that the template calls so."
    )
    schema_version: Version | None = Field(
        None, description="The shape of the parameters, if the template knows several."
    )
    locale: str | None = Field(None, description="The reader's language: `tr-TR`.")
    sender: Address | None = Field(None, description="Without it template or service decide.")
    reply_to: Addresses | None = None
    headers: dict[str, str] | None = Field(None, description="Further header fields, by name.")
    attachments: Annotated[list[File], Field(max_length=MAX_ATTACHMENTS)] | None = None
    priority: Priority | None = Field(
        None, description="1: a person is waiting for it. 2: normal. 3: may wait behind all others."
    )
    send_at: Moment | None = Field(None, description="Not before this time.")
    expires_at: Moment | None = Field(None, description="Worthless after this time.")
    ordering_key: str | None = Field(None, description="Messages with one key go out in the order of their requests.")
    tags: Annotated[list[Annotated[str, BeforeValidator(_tag)]], Field(max_length=_MOST_TAGS)] | None = Field(
        None, description="Labels, for people who look for it."
    )
    entity: Entity | None = Field(None, description='What it belongs to, as type and id: `["order", 42]`.')
    idempotency_key: Key | None = Field(None, description="The same as the header `Idempotency-Key`.")


class Event(_Asked):
    """Something that happened."""

    type: str = Field(description="What happened: `order.cancelled`.")
    data: dict[str, Any] = Field(description="What receivers need to know, up to 64 KiB. Name people by their ids.")
    entity: Entity = Field(description='What it happened to: `["order", 42]`. Its events stay in order.')
    version: Version | None = Field(None, description="Which schema the data has. Without it 1.")
    occurred_at: Moment | None = Field(None, description="When it happened, if that was before the request.")
    priority: Priority | None = Field(None, description="As for messages.")
    idempotency_key: Key | None = Field(None, description="The same as the header `Idempotency-Key`.")


Asked = TypeVar("Asked", Message, Event)

_WORDS: Final = {
    "missing": "it is missing",
    "string_type": "it is no text",
    "int_type": "it is no whole number",
    "dict_type": "it is no object",
    "model_type": "it is no object",
    "list_type": "it is no list",
    "too_long": "it is too long",
}
_SUBJECT: Final = re.compile("^(?:Input|String|List)(?= should)")
_MOST_FAULTS: Final = 1000


def checked(model: type[Asked], value: Any, place: str = "") -> Asked:
    """``value`` as a ``model``. Raises ``Problem`` that names the field; ``place`` is where the value stands."""
    try:
        return model.model_validate(value)
    except ValidationError as error:
        if error.error_count() > _MOST_FAULTS:
            raise Problem(422, f"{place or 'The body'}: it has {error.error_count()} faults") from None
        faults = error.errors(include_url=False, include_input=False)
    paths = [_path(fault["loc"], value, missing=fault["type"] == "missing") for fault in faults]
    # Of the forms that a value may have, the one that was meant has its fault deepest, or the right type at least.
    path, fault = max(
        zip(paths, faults, strict=True), key=lambda found: (len(found[0]), not found[1]["type"].endswith("_type"))
    )
    field = place + "".join(f"[{part}]" if isinstance(part, int) else f".{part[:100]}" for part in path)
    field = field.removeprefix(".")
    kind = fault["type"]
    if kind == "extra_forbidden":
        words = _unknown(str(path[-1]), model if len(path) == 1 else None)
    else:
        words = _WORDS.get(kind) or _SUBJECT.sub("it", fault["msg"]).removeprefix("Value error, ")
    if kind.endswith("_type") and len(path) == 1 and (about := model.model_fields[str(path[0])].description):
        words += f". {about}"
    raise Problem(422, f"{field or 'The body'}: {words}", field=field or None)


def _path(location: tuple[int | str, ...], value: Any, *, missing: bool) -> list[int | str]:
    """Where it is in ``value``: pydantic also names the form that it tried there."""
    path: list[int | str] = []
    for part in location:
        if part in value if isinstance(value, dict) else isinstance(value, list) and isinstance(part, int):
            value = value[part]
            path.append(part)
    return [*path, location[-1]] if missing else path


def _unknown(name: str, model: type[BaseModel] | None) -> str:
    known = list(model.model_fields) if model else []
    hint = did_you_mean(name[:100], known) or (known and f"There are: {', '.join(known)}")
    return f"there is no such field. {hint}" if hint else "there is no such field"
