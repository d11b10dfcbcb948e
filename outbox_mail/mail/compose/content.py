"""Data classes for a rendered email and for a snapshot of the template that produced it."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from outbox_mail.mail.attachments.content import LoadedAttachment
from outbox_mail.mail.compose.mime_tree import MimePart


@dataclass(frozen=True, slots=True)
class TemplateSnapshot:
    """A copy of a template's files at the time of rendering, from which a sent email can be rendered again."""

    id: str
    """A UUID derived from the other fields."""
    template: str
    default_locale: str
    made_by: str
    files: Mapping[str, bytes]
    """The template's files and every file that they extend, include, import or embed, by relative path."""


@dataclass(frozen=True, slots=True)
class RenderedContent:
    """The subject, bodies and inline images produced by rendering a template. A blank body is stored as None."""

    subject: str
    text: str | None
    html: str | None
    sender: str | None = None
    """The template's From address, used if the row has none."""
    reply_to: Sequence[str] = ()
    images: Sequence[LoadedAttachment] = ()
    """The template's inline images, which its HTML references with ``cid:``."""
    entity: MimePart | None = None
    """The MIME tree of a prerendered email. If set, ``text`` and ``html`` are None."""
    message_id: str | None = None
    """A producer-supplied Message-ID, with angle brackets. By default it is derived from the row id."""
    template_snapshot: TemplateSnapshot | None = field(default=None, repr=False, compare=False)
    """The snapshot of the template that produced this content.

    It is None for prerendered emails, and for templates that have reached their limit of snapshots.
    """
    placeholders: Mapping[str, Any] = field(default_factory=dict, repr=False, compare=False)
    """Maps each sensitive parameter to the placeholder that replaces its value after the email is sent."""
    raw_headers: Sequence[tuple[str, str]] = ()
    """The names and values of a prerendered email's own headers, already encoded and folded."""
    envelope_sender: str | None = None
    """A prerendered email's ``MAIL FROM`` address, if it is not the From address. Empty for the null sender."""
    inlined_css_chars: int = field(default=0, repr=False, compare=False)
    """How much longer the HTML became when its CSS was inlined."""
