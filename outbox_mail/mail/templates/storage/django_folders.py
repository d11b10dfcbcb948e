"""Tell outbox templates from Django's, when both are in a project's ``templates`` folder."""

import re
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from outbox_mail.mail.templates.manifest import FILE_NAME
from outbox_mail.mail.templates.storage.layout import HTML, SUBJECT, TEXT

_ROOT: Final = Path("templates")
_DJANGO_SYNTAX: Final = re.compile(
    r"""
    \{%\s*(?:load|url|csrf_token|comment|now|cycle|firstof|spaceless|verbatim|widthratio|empty|ifchanged|regroup)\b
    | \{%\s*autoescape\s+(?:on|off)\b
    | \{%\s*with\s+\S+\s+as\s
    | \{%\s*include\s+\S+\s+with\s+\w+=
    | \{[{%][^{}]*(?:\|\s*\w+:|\bblock\.super\b|\bforloop\.)
    """,
    re.VERBOSE,
)
"""Matches what Jinja2 lacks. Django's other tags, such as ``static``, require ``load``."""
_REFERENCE: Final = re.compile(r"""\{%\s*(?:extends|include)\s+["']([\w-][\w./-]*)["']""")


def exclude_django_templates(names: Iterable[str]) -> tuple[str, ...]:
    """Return the template names, found in the default folder, that do not appear to belong to Django."""
    return tuple(name for name in names if not _is_django_folder(_ROOT / name))


def _is_django_folder(folder: Path) -> bool:
    if folder.name.isupper() or (folder / FILE_NAME).is_file():
        return False
    files = [folder / name for name in (SUBJECT, TEXT, HTML) if (folder / name).is_file()]
    if not files:
        return True
    return _uses_django_syntax(files)


def _uses_django_syntax(files: Iterable[Path]) -> bool:
    """Return whether any of the files, or a file that they extend or include, uses Django's syntax."""
    pending = list(files)
    seen = set()
    while pending:
        file = pending.pop()
        if file in seen:
            continue
        seen.add(file)
        try:
            source = file.read_text(encoding="utf-8", errors="replace")
        except OSError:
            continue  # The caller's own check reports the file.
        if _DJANGO_SYNTAX.search(source):
            return True
        pending += [_ROOT / name for name in _REFERENCE.findall(source) if ".." not in name]
    return False
