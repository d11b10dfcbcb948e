"""What a mail is made of, besides its attachments: the template's output."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from outbox_mail.mail.attachments.content import LoadedAttachment
from outbox_mail.mail.compose.mime_tree import Entity


@dataclass(frozen=True, slots=True)
class Version:
    """A template at one time. With the parameters, locale and schema version of a row it gives the row's mail again."""

    id: str
    """A UUID that follows from all the rest."""
    template: str
    default_locale: str
    made_by: str
    files: Mapping[str, bytes]
    """By path below the places of templates: the template's own, and what they extend, include, import and show."""


@dataclass(frozen=True, slots=True)
class RenderedContent:
    """What a template gave for one row. A body with nothing to read in it is None."""

    subject: str
    text: str | None
    html: str | None
    sender: str | None = None
    """The template's own sender, for rows that name none."""
    reply_to: Sequence[str] = ()
    images: Sequence[LoadedAttachment] = ()
    """The template's own pictures, which its HTML shows by ``cid:``."""
    entity: Entity | None = None
    """All the parts, where the producer made them: then there is neither text nor HTML here."""
    message_id: str | None = None
    """The producer's own, with its angle brackets; else the row's id gives one."""
    made_of: Version | None = field(default=None, repr=False, compare=False)
    """The template as it was then. None: the producer made the mail, or it shows pictures in too many combinations."""
    stand_ins: Mapping[str, Any] = field(default_factory=dict, repr=False, compare=False)
    """What the row keeps of its sensitive parameters when it is SENT, by name."""
