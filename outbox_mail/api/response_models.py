"""What a caller is told of a message: how it stands, and nothing that the caller did not write."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from datetime import datetime
from typing import Annotated, Any, Literal
from uuid import UUID

from pydantic import AfterValidator, BaseModel, Field

from outbox_mail.constants import TURN_HOLD
from outbox_mail.mail.addresses.parse import parse_mailbox
from outbox_mail.telemetry.redact import redact_text

Words = Annotated[str, AfterValidator(redact_text)]
"""Of a provider or of a person, who may name anybody."""


class Outcome(BaseModel):
    """What became of one address."""

    state: str = Field(description="accepted, refused or deferred.")
    code: str = ""
    text: Words = ""


class Attempt(BaseModel):
    """One that failed."""

    failed_at: datetime
    error_class: str
    error_code: str
    error_message: Words


class Hold(BaseModel):
    """What it waits for without being at fault."""

    reason: Words
    until: datetime | None = None


class Status(BaseModel):
    """How a message stands."""

    id: UUID
    status: Literal["PENDING", "SENDING", "SENT", "FAILED"] = Field(
        description="SENT: the provider took it. FAILED: it was given up, and `error_code` says why."
    )
    template: str
    created_at: datetime
    send_at: datetime | None = None
    due_at: datetime | None = Field(None, description="The next attempt is not before this time.")
    expires_at: datetime | None = None
    sent_at: datetime | None = None
    failed_at: datetime | None = None
    attempt_count: int = Field(description="Failed attempts.")
    error_code: str | None = None
    error_message: Words | None = None
    outcomes: dict[str, Outcome] | None = Field(None, description="By address, if not all were accepted at once.")
    hold: Hold | None = None
    attempts: list[Attempt] = Field(description="The failed ones, oldest first.")


def told(found: Mapping[str, Any]) -> Status:
    """Of what ``operations.messages.show`` found."""
    own = set(_addresses([*found["to"], *found["cc"], *found["bcc"]]))
    outcomes = {address: each for address, each in (found["outcomes"] or {}).items() if address.lower() in own}
    in_line = {"reason": "behind an earlier message of its ordering key"} if found["hold_id"] == TURN_HOLD else None
    return Status.model_validate({**found, "outcomes": outcomes or None, "hold": found["hold"] or in_line})


def _addresses(mailboxes: Iterable[str]) -> Iterable[str]:
    # The service took them, so each can be read.
    return (parse_mailbox(text).envelope.lower() for text in mailboxes)
