"""Reading a folder of templates that is to be stored. What lies in it is not trusted."""

from __future__ import annotations

import os
import unicodedata
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from outbox_mail.errors import NotFoundError, UsageError
from outbox_mail.mail.templates.encoding import source_text
from outbox_mail.mail.templates.lookup import SUBJECT, Folders
from outbox_mail.mail.templates.manifest import FILE_NAME
from outbox_mail.mail.templates.names import is_file_name, is_included_type, is_picture_name

MAX_TEXT_BYTES: Final = 256_000
MAX_IMAGE_BYTES: Final = 1_000_000
MAX_FILES: Final = 2000
MAX_BYTES: Final = 20_000_000
_IMAGES: Final = (".png", ".jpg", ".jpeg", ".gif", ".webp")


def read_folder(folder: Path, names: Sequence[str] = ()) -> dict[str, dict[str, bytes]]:
    """The files of each template and folder of layouts (``_…``) by path in it; only those in ``names``, if any.

    Names that begin with a dot are left out. Raises ``NotFoundError`` when the folder or a name is not there,
    ``UsageError`` for the folder of a single template, a link, a device, a name that templates can't have, an unknown
    kind of file, text that is not UTF-8, and beyond 256 kB of text or 1 MB of picture a file, 2,000 files or 20 MB in
    all.
    """
    found = _names(folder)
    if missing := [name for name in names if name not in found]:
        raise NotFoundError(f"there is no {missing[0]!r} in {str(folder)!r}. There are: {', '.join(found) or 'none'}")
    if not found:
        raise NotFoundError(f"there is no template in {str(folder)!r}: no folder with a subject.txt")
    units: dict[str, dict[str, bytes]] = {}
    count = size = 0
    for name in found:
        if names and name not in names:
            continue
        for depth in range(1, name.count("/") + 2):
            _require_no_link(folder / "/".join(name.split("/")[:depth]))
        files = units[name] = {}
        for path in _files(folder / name, ""):
            files[path] = _content(folder / name / path, f"{name}/{path}")
            count, size = count + 1, size + len(files[path])
            if count > MAX_FILES or size > MAX_BYTES:
                raise UsageError(
                    "folder", f"it has more than {MAX_FILES} files or {MAX_BYTES} bytes", "Push less at once"
                )
        if not files:
            del units[name]
    return units


def _names(folder: Path) -> list[str]:
    if not folder.is_dir():
        raise NotFoundError(f"the folder {str(folder)!r} is not there. Name the one that has the templates' folders")
    if (folder / SUBJECT).exists():  # Its locales would be taken for templates.
        name = folder.resolve().name
        raise UsageError(
            "folder", f"{str(folder)!r} is a template itself", f"Name the folder that it is in, and add --name {name}"
        )
    shared = (entry.name for entry in folder.iterdir() if entry.name.startswith("_") and entry.is_dir())
    return sorted({*Folders([folder]).names(), *(name for name in shared if name != "__pycache__")})


def _files(folder: Path, prefix: str) -> Iterator[str]:
    with os.scandir(folder) as entries:
        for entry in sorted(entries, key=lambda entry: entry.name):
            if entry.name.startswith("."):
                continue
            _require_no_link(Path(entry.path))
            if entry.is_dir():
                yield from _files(Path(entry.path), f"{prefix}{entry.name}/")
            elif entry.is_file():
                yield f"{prefix}{entry.name}"
            else:
                raise UsageError("folder", f"{entry.path!r} is no file", "Remove it")


def _require_no_link(path: Path) -> None:
    if path.is_symlink():
        raise UsageError("folder", f"{str(path)!r} is a link, which may lead anywhere", "Put the file itself there")


def _content(path: Path, shown: str) -> bytes:
    text = path.name == FILE_NAME or is_included_type(path.name)
    if not (is_file_name(shown) if text else is_picture_name(unicodedata.normalize("NFC", shown))):
        raise UsageError(
            "folder", f"{shown[:300]!r} is no name that a template can use", "Use ASCII letters, digits, _-."
        )
    if not text and path.suffix.lower() not in _IMAGES:
        raise UsageError(
            "folder",
            f"{shown!r} is no kind of file that templates have",
            "Remove it, or see docs/reference/templates.md",
        )
    most = MAX_TEXT_BYTES if text else MAX_IMAGE_BYTES
    descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW)
    with os.fdopen(descriptor, "rb") as file:
        content = file.read(most + 1)
    if len(content) > most:
        raise UsageError("folder", f"{shown!r} is larger than {most} bytes", "Make it smaller")
    if text:
        try:
            source_text(content, shown)
        except ValueError as error:
            raise UsageError("folder", f"{shown!r}: {error}", "Save it as UTF-8") from None
    return content
