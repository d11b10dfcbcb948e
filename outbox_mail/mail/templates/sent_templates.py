"""Load the template that an email was sent with, so that it can be shown or sent again."""

from dataclasses import dataclass
from typing import Any
from uuid import UUID

from psycopg import Connection

from outbox_mail.mail.compose.content import TemplateSnapshot
from outbox_mail.mail.templates.library import Templates
from outbox_mail.mail.templates.storage.snapshots import load_snapshot
from outbox_mail.mail.templates.storage.sources import FileTree, InMemoryPath, StaticSource


@dataclass(frozen=True, slots=True)
class SentTemplate:
    """A stored snapshot, and the library that renders it."""

    snapshot: TemplateSnapshot
    templates: Templates


def load_sent_template(connection: Connection[Any], version: UUID, hook: str | None) -> SentTemplate | None:
    """Load the template version that an email refers to. Return None if it is not stored."""
    snapshot = load_snapshot(connection, version)
    if snapshot is None:
        return None
    return SentTemplate(snapshot, build_templates_from_snapshot(snapshot, hook))


def build_templates_from_snapshot(version: TemplateSnapshot, hook: str | None = None) -> Templates:
    """Return a ``Templates`` instance that reads its templates and layouts from a stored snapshot."""
    source = StaticSource("as sent: ", FileTree(version.files))
    return Templates([InMemoryPath(source)], default_locale=version.default_locale, hook=hook)
