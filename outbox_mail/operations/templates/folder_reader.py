"""Read and validate an untrusted template folder before storing it."""

import os
import unicodedata
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from outbox_mail.errors import NotFoundError, UsageError
from outbox_mail.mail.templates.manifest import FILE_NAME
from outbox_mail.mail.templates.names import has_includable_extension, is_valid_image_path, is_valid_include_path
from outbox_mail.mail.templates.storage.catalog_files import CATALOG_SUFFIXES, MAX_CATALOG_BYTES, parse_catalog
from outbox_mail.mail.templates.storage.encoding import decode_template_file
from outbox_mail.mail.templates.storage.layout import SUBJECT, find_layout_problem
from outbox_mail.mail.templates.storage.locale_folders import parse_folder_locale
from outbox_mail.mail.templates.storage.lookup import TemplateSearchPath

MAX_TEXT_BYTES: Final = 256_000
MAX_IMAGE_BYTES: Final = 1_000_000
MAX_FILES: Final = 2000
MAX_BYTES: Final = 20_000_000
_MAX_READ_ATTEMPTS: Final = 3
_IMAGE_SUFFIXES: Final = (".png", ".jpg", ".jpeg", ".gif", ".webp")
_GETTEXT_WORK_FILES: Final = (".pot", ".po~")


def read_folder(folder: Path, names: Sequence[str] = ()) -> dict[str, dict[str, bytes]]:
    """Read the templates and shared layouts in a folder, and return ``{name: {relative path: content}}``.

    If ``names`` is given, only those subfolders are read. Hidden files are skipped. Symbolic links are followed
    within the folder. If a link changes, as in a ConfigMap update, the folder is read again.

    Raises ``NotFoundError`` if the folder or a requested name does not exist, and ``UsageError`` if the contents are
    invalid or exceed a size limit.
    """
    for _ in range(_MAX_READ_ATTEMPTS):
        walker = _FolderWalker(folder)
        try:
            units = _read_subfolders(folder, names, walker)
        except OSError, NotFoundError, UsageError:
            if not walker.has_changed():
                raise
        else:
            if not walker.has_changed():
                return units
    raise UsageError(
        "folder",
        f"{str(folder)!r} kept changing while it was read",
        "Push again when the folder is no longer being updated",
    )


def _read_subfolders(folder: Path, names: Sequence[str], walker: _FolderWalker) -> dict[str, dict[str, bytes]]:
    available = _list_template_and_layout_names(folder)
    problem = find_layout_problem([folder], available)
    if problem:
        raise NotFoundError(". ".join(problem))
    missing = [name for name in names if name not in available]
    if missing:
        listed = ", ".join(available) or "none"
        raise NotFoundError(f"there is no template or layout {missing[0]!r} in {str(folder)!r}. Available: {listed}")
    units: dict[str, dict[str, bytes]] = {}
    count = size = 0
    for name in available:
        if names and name not in names:
            continue
        files: dict[str, bytes] = {}
        for file, target in walker.walk_files(folder / name):
            path = file.relative_to(folder / name).as_posix()
            files[path] = _read_file(target, f"{name}/{path}")
            count += 1
            size += len(files[path])
            if count > MAX_FILES or size > MAX_BYTES:
                raise UsageError(
                    "folder",
                    f"contains more than {MAX_FILES} files or {MAX_BYTES} bytes",
                    "Push fewer templates at a time",
                )
        if files:
            units[name] = files
    return units


def _list_template_and_layout_names(folder: Path) -> list[str]:
    if not folder.is_dir():
        raise NotFoundError(
            f"the folder {str(folder)!r} does not exist. Specify the folder that contains the templates"
        )
    if (folder / SUBJECT).exists():  # Its locale folders would be mistaken for templates.
        name = folder.resolve().name
        raise UsageError(
            "folder",
            f"{str(folder)!r} is a single template, not a folder of templates",
            f"Specify its parent folder and add --name {name}",
        )
    shared = (entry.name for entry in folder.iterdir() if entry.name.startswith("_") and entry.is_dir())
    return sorted({*TemplateSearchPath([folder]).list_names(), *(name for name in shared if name != "__pycache__")})


class _FolderWalker:
    """Lists the files below a root folder, and remembers where its symbolic links pointed."""

    def __init__(self, root: Path) -> None:
        self._targets: dict[Path, Path] = {}
        self._folder_count = 0
        self._root = self._resolve(root)
        # Kubernetes swaps this link, which can add or remove templates while their names are being listed.
        self._resolve(root / "..data")

    def has_changed(self) -> bool:
        """Return whether any visited path now resolves to a different target."""
        return any(Path(os.path.realpath(path)) != target for path, target in self._targets.items())

    def walk_files(self, path: Path, parents: tuple[Path, ...] = ()) -> Iterator[tuple[Path, Path]]:
        """Yield the path and the resolved path of each file. Raises ``UsageError`` for a link that is not allowed."""
        target = self._resolve(path)
        problem = self._find_link_problem(target, parents)
        if problem:
            raise UsageError(
                "folder",
                f"{str(path)!r} is a symbolic link that {problem}",
                "Remove the link or replace it with a copy",
            )
        if target.is_file():
            yield path, target
            return
        if not target.is_dir():
            raise UsageError("folder", f"{str(path)!r} is not a regular file", "Remove it from the template folder")
        self._folder_count += 1
        if self._folder_count > MAX_FILES:
            raise UsageError("folder", f"contains more than {MAX_FILES} folders", "Push fewer templates at a time")
        for entry in sorted(path.iterdir()):
            if not entry.name.startswith(".") and not entry.name.endswith(_GETTEXT_WORK_FILES):
                yield from self.walk_files(entry, (*parents, target))

    def _resolve(self, path: Path) -> Path:
        # Path.resolve() raises RuntimeError for a circular link.
        return self._targets.setdefault(path, Path(os.path.realpath(path)))

    def _find_link_problem(self, target: Path, parents: tuple[Path, ...]) -> str | None:
        if not target.is_relative_to(self._root):
            return "points outside the folder"
        # Files such as .env must not be stored. Kubernetes keeps a volume's files in a folder that starts with "..".
        if any(part.startswith(".") and not part.startswith("..") for part in target.relative_to(self._root).parts):
            return "points to a hidden file"
        if not target.exists() or any(parent.is_relative_to(target) for parent in parents):
            return "is broken or circular"
        return None


def _read_file(target: Path, display_name: str) -> bytes:
    path = Path(display_name)
    is_text = path.name == FILE_NAME or has_includable_extension(path.name)
    if is_text:
        # Includes never name the locale folder, which may contain other characters, as in sr@latin.
        locale = parse_folder_locale(path.parent.name)
        checked_name = (path.parent.with_name(locale) / path.name).as_posix() if locale else display_name
        has_valid_name = is_valid_include_path(checked_name)
    else:
        has_valid_name = is_valid_image_path(unicodedata.normalize("NFC", display_name))
    if not has_valid_name:
        raise UsageError(
            "folder",
            f"{display_name[:300]!r} is not a valid template file name",
            "Use only ASCII letters, digits, underscores, hyphens and dots",
        )
    is_catalog = path.suffix in CATALOG_SUFFIXES
    if not is_text and not is_catalog and path.suffix.lower() not in _IMAGE_SUFFIXES:
        raise UsageError(
            "folder",
            f"{display_name!r} has an unsupported file type",
            "Remove the file. See docs/reference/templates.md for the supported types",
        )
    if is_text:
        max_bytes = MAX_TEXT_BYTES
    elif is_catalog:
        max_bytes = MAX_CATALOG_BYTES
    else:
        max_bytes = MAX_IMAGE_BYTES
    content = _read_bytes(target, display_name, max_bytes)
    if is_text:
        try:
            decode_template_file(content, display_name)
        except ValueError as error:
            raise UsageError("folder", f"{display_name!r}: {error}", "Save the file as UTF-8") from None
    if is_catalog:
        try:
            parse_catalog(content, display_name)
        except ValueError as error:
            raise UsageError("folder", f"{display_name!r}: {error}", "Fix the catalogue") from None
    return content


def _read_bytes(target: Path, display_name: str, max_bytes: int) -> bytes:
    descriptor = os.open(target, os.O_RDONLY | getattr(os, "O_NOFOLLOW", 0) | getattr(os, "O_BINARY", 0))
    with os.fdopen(descriptor, "rb") as file:
        content = file.read(max_bytes + 1)
    if len(content) > max_bytes:
        raise UsageError("folder", f"{display_name!r} is larger than {max_bytes} bytes", "Reduce the file's size")
    return content
