"""What the transitions take and answer: a channel and its tables, why an attempt failed, what a provider accepted."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final, NamedTuple
from uuid import UUID

from psycopg.types.json import Jsonb

MAX_ERROR_MESSAGE_CHARS: Final = 1000


@dataclass(frozen=True, slots=True)
class Outbox:
    """A channel, as far as the core must know it. ``columns.py`` makes its tables."""

    name: str
    table: str
    attempts: str
    archive: str
    holds: str
    kind: str
    """The column that policies and holds go by (a mail's template); the scope of such holds has the same name."""
    claimed: tuple[str, ...]
    """What a claim returns besides ``CLAIMED`` and the kind. By name: an added column breaks a prepared ``*``."""
    beside: tuple[str, ...] = ()
    """What else it returns, as SQL with a name, from other tables than row ``m`` itself."""
    route: str | None = None
    """The column that names the one provider a row goes by, one of ``claimed``; None: the channel's routes decide."""
    blocks: bool = False
    """It has the column ``blocks``: rows with it keep the later ones of their ordering key waiting when they FAILED."""
    made_of: str | None = None
    """The column that says of a SENT row what it was made of; None: it has none."""
    content: str | None = None
    """The JSON column that ``Acceptance.remains`` is for; None: it has none."""
    has_multiple_recipients: bool = False
    """Whether a provider can accept a message for only some of its recipients."""


CLAIMED: Final = (
    "id",
    "priority",
    "claims",
    "attempt_count",
    "outcomes",
    "failure_history",
    "ordering_key",
    "at_most_once",
    "trace_context",
    "tags",
)
"""The columns that a claim returns of every channel's rows."""


@dataclass(frozen=True, slots=True)
class Failure:
    """Why an attempt failed, as the row and the table of failed attempts keep it."""

    error_class: str
    code: str
    message: str
    provider: str | None = None
    outcomes: Mapping[str, Any] | None = None
    """Per address, merged into the row's; None leaves the row's as they are."""
    bound_seconds: float | None = None
    """For so long the message is to go by no other provider than ``provider``."""

    def parameters(self) -> dict[str, Any]:
        """The statement's parameters; the text is cut, and freed of what PostgreSQL can't store."""
        return {
            "error_class": self.error_class,
            "error_code": self.code[:100],
            "error_message": storable_text(self.message),
            "provider": self.provider,
            "outcomes": Jsonb(self.outcomes) if self.outcomes else None,
            "bound_seconds": self.bound_seconds,
        }


class Acceptance(NamedTuple):
    """What a provider accepted."""

    id: UUID
    provider: str
    provider_message_id: str | None = None
    outcomes: Mapping[str, Any] | None = None
    """Given when not every recipient was accepted; merged into the row's."""
    note: tuple[str, str] | None = None
    """An error code and text to keep all the same."""
    made_of: str | None = None
    """A UUID, kept where ``Outbox.made_of`` names a column."""
    remains: Mapping[str, Any] | None = None
    """What takes the place of the row's ``Outbox.content``, because that has secrets in it; None: it stays."""


def storable_text(text: str) -> str:
    """``text`` without what PostgreSQL can't store, cut to ``MAX_ERROR_MESSAGE_CHARS``."""
    cleaned = text.replace("\0", "").encode("utf-8", "replace").decode("utf-8")
    return cleaned[:MAX_ERROR_MESSAGE_CHARS]
