"""Open the places that templates are loaded from: folders, Python packages and the database.

This module does not require Jinja2.
"""

import hashlib
import importlib
import importlib.resources
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from importlib.resources.abc import Traversable
from pathlib import Path
from typing import Final, Protocol

from outbox_mail.constants import OPTIONAL_FOLDER_PREFIX
from outbox_mail.errors import ConfigurationError

PACKAGE: Final = "package:"
DATABASE: Final = "database:"
EMPTY_SOURCE: Final = f"{PACKAGE}outbox_mail.django"
"""An empty source, for Django projects that render all their email with Django."""

_PACKAGE: Final = re.compile(
    r"(?P<package>[A-Za-z_]\w*(?:\.[A-Za-z_]\w*)*)(?P<folder>(?:/[A-Za-z0-9_][A-Za-z0-9_.-]*)*)"
)
_MAX_FILES: Final = 5000
_MAX_BYTES: Final = 100_000_000
_MAX_DEPTH: Final = 12


class FileTree:
    """An immutable set of template files held in memory, keyed by relative path."""

    def __init__(self, files: Mapping[str, bytes]) -> None:
        self.files: Final = dict(files)
        self.signatures: Final = {path: hashlib.sha256(data).hexdigest() for path, data in self.files.items()}
        self.revision: Final = compute_content_hash(self.files)
        self.below: Final[dict[str, set[str]]] = {"": set()}
        for path in self.files:
            parts = path.split("/")
            for depth in range(len(parts)):
                self.below.setdefault("/".join(parts[:depth]), set()).add(parts[depth])


def compute_content_hash(files: Mapping[str, bytes]) -> str:
    """Return a SHA-256 hex digest of the files' paths and contents. The order of the files does not affect it."""
    digest = hashlib.sha256()
    for path, data in sorted(files.items()):
        digest.update(f"{len(path.encode())} {len(data)} {path}".encode())
        digest.update(data)
    return digest.hexdigest()


class TemplateSource(Protocol):
    """The interface for loading template files from somewhere other than a folder, such as the database."""

    @property
    def label(self) -> str:
        """The display name of the source."""

    def get_file_tree(self) -> FileTree:
        """Return the current template files.

        Raises a retryable ``TemplateError`` if the files cannot be read and no cached copy exists.
        """


class StaticSource:
    """A template source whose files never change."""

    def __init__(self, label: str, tree: FileTree) -> None:
        self.label = label
        self._tree = tree

    def get_file_tree(self) -> FileTree:
        """Return the template files that this source was created with."""
        return self._tree


@dataclass(frozen=True, slots=True)
class InMemoryPath:
    """A path to a template file held in memory. It implements the subset of ``pathlib.Path`` that templates need.

    By default it reads the latest version of the files. A copy made with ``pin()`` keeps reading one version, and
    compares equal to the original path.
    """

    source: TemplateSource
    path: str = ""
    _pinned: FileTree | None = field(default=None, compare=False, repr=False)

    def __truediv__(self, below: str) -> InMemoryPath:
        return InMemoryPath(self.source, f"{self.path}/{below}" if self.path else below, self._pinned)

    def __str__(self) -> str:
        return f"{self.source.label}{self.path}"

    @property
    def name(self) -> str:
        """The final path segment."""
        return self.path.rpartition("/")[2]

    @property
    def parent(self) -> InMemoryPath:
        """The parent folder."""
        return InMemoryPath(self.source, self.path.rpartition("/")[0], self._pinned)

    def pin(self) -> InMemoryPath:
        """Return a copy of this path that keeps reading the current version of the files, even if they change later."""
        return InMemoryPath(self.source, self.path, self.source.get_file_tree())

    def unpin(self) -> InMemoryPath:
        """Return an equivalent path that always reads the latest version of the files. This reverses ``pin()``."""
        return InMemoryPath(self.source, self.path) if self._pinned else self

    def get_fingerprint(self) -> str | None:
        """Return the hash of the file's content, or None if the file does not exist.

        For the root folder, return a hash of all files in the template source.
        """
        tree = self._get_file_tree()
        return tree.signatures.get(self.path) if self.path else tree.revision

    def read_bytes(self) -> bytes | None:
        """Return the file's content, or None if it does not exist."""
        return self._get_file_tree().files.get(self.path)

    def is_file(self) -> bool:
        """Return whether the path is a file."""
        return self.path in self._get_file_tree().files

    def is_dir(self) -> bool:
        """Return whether the path is a folder. The root path counts as a folder even if it is empty."""
        return self.path in self._get_file_tree().below

    def iterdir(self) -> Iterator[InMemoryPath]:
        """Yield the folder's entries in sorted order, or nothing if it does not exist."""
        for name in sorted(self._get_file_tree().below.get(self.path, ())):
            yield self / name

    def __lt__(self, other: InMemoryPath) -> bool:
        return self.path < other.path

    def _get_file_tree(self) -> FileTree:
        return self._pinned or self.source.get_file_tree()


AnyPath = Path | InMemoryPath


def get_latest_version_path(path: AnyPath) -> AnyPath:
    """Return a path that reads the latest version of the file. A path on disk is returned unchanged."""
    return path.unpin() if isinstance(path, InMemoryPath) else path


def open_template_sources(
    configured: Sequence[str | Path | InMemoryPath], database: TemplateSource | None = None
) -> list[AnyPath]:
    """Open the configured template sources and return the root path of each source.

    A source is a folder, ``package:shop.mail``, ``package:shop.mail/templates`` or ``database:``. Raises
    ``ConfigurationError`` if no source is configured, if a folder or package does not exist, or if ``database:`` is
    listed but the ``database`` argument is None.
    """
    if not configured:
        raise ConfigurationError(
            "templates: no source is configured, so every email would fail. Set OUTBOX_MAIL_TEMPLATES to a folder"
        )
    opened = [_open_source(root, database) for root in configured]
    for root in opened:
        if isinstance(root, Path) and not root.is_dir():
            raise ConfigurationError(
                f"templates: the folder {str(root.absolute())!r} does not exist. "
                "Create it, or change OUTBOX_MAIL_TEMPLATES"
            )
    return opened


def _open_source(configured: str | Path | InMemoryPath, database: TemplateSource | None) -> AnyPath:
    if isinstance(configured, InMemoryPath):
        return configured
    text = str(configured)
    if text.startswith(OPTIONAL_FOLDER_PREFIX):
        folder = Path(text.removeprefix(OPTIONAL_FOLDER_PREFIX))
        if folder.is_dir():
            return folder
        return InMemoryPath(StaticSource(f"{folder.absolute()}, which did not exist at startup", FileTree({})))
    if text.startswith(PACKAGE):
        return open_package_source(text)
    if text.startswith(DATABASE):
        if text != DATABASE:
            raise ConfigurationError(
                f"templates: {text!r} is invalid because nothing may follow {DATABASE!r}. Write only "
                f"{DATABASE!r} to load templates from the outbox database"
            )
        if database is None:
            raise ConfigurationError(f"templates: no database is available for {DATABASE!r}. Use a folder or package")
        return InMemoryPath(database)
    return Path(configured)


def open_package_source(configured: str) -> AnyPath:
    """Import the package named by a ``package:`` source and return the path of its template folder.

    The files of a zipped or symlinked package are read into memory. Raises ``ConfigurationError`` if the package or
    folder is missing or too large, or if the package is a namespace package.
    """
    parsed = _PACKAGE.fullmatch(configured.removeprefix(PACKAGE))
    if parsed is None or ".." in configured:
        raise ConfigurationError(
            f"templates: {configured[:200]!r} is malformed. Use package:shop.mail or package:shop.mail/templates"
        )
    package, folder = parsed["package"], parsed["folder"].strip("/")
    try:
        module = importlib.import_module(package)
    except ModuleNotFoundError as error:
        raise ConfigurationError(f"templates: {configured!r}: {error}. Install the package, or fix its name") from None
    except Exception as error:
        raise ConfigurationError(
            f"templates: {configured!r}: importing {package} failed ({type(error).__name__}) because its "
            f"code raised an exception. To see the traceback, run: python -c 'import {package}'"
        ) from error
    if not getattr(module, "__file__", None) or not hasattr(module, "__path__"):
        raise ConfigurationError(
            f"templates: {configured!r}: {package} is not a regular package. Give its folder an __init__.py, "
            "or use a template folder"
        )
    root: Traversable = importlib.resources.files(module)
    parts = folder.split("/") if folder else []
    for part in parts:
        root = root.joinpath(part)
    if not root.is_dir():
        raise ConfigurationError(
            f"templates: {configured!r}: the package has no folder {folder!r}. Check that the wheel includes it"
        )
    if isinstance(root, Path) and not _has_external_symlinks(root):
        return root
    files: dict[str, bytes] = {}
    size = 0
    for path, file in _walk_files(root, "", 0):
        files[path] = file.read_bytes()
        size += len(files[path])
        if len(files) > _MAX_FILES or size > _MAX_BYTES:
            raise ConfigurationError(
                f"templates: {configured!r}: the package has more than {_MAX_FILES} files or {_MAX_BYTES} bytes. "
                "Use the subfolder that contains only the templates"
            )
    return InMemoryPath(StaticSource(f"{configured}/", FileTree(files)))


def _has_external_symlinks(folder: Path) -> bool:
    """Return whether the package was installed as symbolic links that point outside its folder."""
    real = folder.resolve()
    return any(not file.resolve().is_relative_to(real) for file in folder.rglob("*"))


def _walk_files(folder: Traversable, prefix: str, depth: int) -> Iterator[tuple[str, Traversable]]:
    if depth > _MAX_DEPTH:
        return
    for entry in folder.iterdir():
        if entry.name.endswith((".py", ".pyc")) or entry.name in {"__pycache__", ""}:
            continue
        if entry.is_dir():
            yield from _walk_files(entry, f"{prefix}{entry.name}/", depth + 1)
        else:
            yield f"{prefix}{entry.name}", entry
