"""Build a template library without a folder."""

from collections.abc import Mapping
from typing import Any

from outbox_mail.mail.templates import Templates
from outbox_mail.mail.templates.storage.sources import FileTree, InMemoryPath, StaticSource


def build_templates(files: Mapping[str, str], **options: Any) -> Templates:
    """Return a library of the given files. The template ``T`` has a subject unless they provide one."""
    tree = FileTree({name: text.encode() for name, text in {"T/subject.txt": "Hello", **files}.items()})
    return Templates([InMemoryPath(StaticSource("test: ", tree))], **options)
