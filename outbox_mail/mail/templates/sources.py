"""Where templates may be beside folders of the disk: a Python package, or the database. Needs no Jinja2."""

from __future__ import annotations

import hashlib
import importlib
import importlib.resources
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from importlib.resources.abc import Traversable
from pathlib import Path
from typing import Final, Protocol

from outbox_mail.errors import ConfigurationError

PACKAGE: Final = "package:"
DATABASE: Final = "database:"
NONE_NEEDED: Final = f"{PACKAGE}outbox_mail.django"
"""A place without templates, for a Django project whose mail is all written by Django."""

_PACKAGE: Final = re.compile(
    r"(?P<package>[A-Za-z_]\w*(?:\.[A-Za-z_]\w*)*)(?P<folder>(?:/[A-Za-z0-9_][A-Za-z0-9_.-]*)*)"
)
_MOST_FILES: Final = 5000
_MOST_BYTES: Final = 100_000_000
_DEEPEST: Final = 12


class Tree:
    """Files in memory by their path below the place; never changes."""

    def __init__(self, files: Mapping[str, bytes]) -> None:
        self.files: Final = dict(files)
        self.signatures: Final = {path: hashlib.sha256(data).hexdigest() for path, data in self.files.items()}
        self.revision: Final = content_hash(self.files)
        self.below: Final[dict[str, set[str]]] = {"": set()}
        for path in self.files:
            parts = path.split("/")
            for depth in range(len(parts)):
                self.below.setdefault("/".join(parts[:depth]), set()).add(parts[depth])


def content_hash(files: Mapping[str, bytes]) -> str:
    """SHA-256 over paths and contents, in hex: equal for equal files, whatever their order."""
    digest = hashlib.sha256()
    for path, data in sorted(files.items()):
        digest.update(f"{len(path.encode())} {len(data)} {path}".encode())
        digest.update(data)
    return digest.hexdigest()


class Shelf(Protocol):
    """What has a tree of files, another one after each change."""

    @property
    def label(self) -> str:
        """What people call it."""

    def tree(self) -> Tree:
        """The files now. Raises ``TemplateError``, transient, when they were never read and can't be."""


class FixedShelf:
    """Files that stay as they are."""

    def __init__(self, label: str, tree: Tree) -> None:
        self.label = label
        self._tree = tree

    def tree(self) -> Tree:
        """Always the same."""
        return self._tree


@dataclass(frozen=True, slots=True)
class TreePath:
    """A file or folder of a shelf, with as much of ``pathlib.Path`` as templates need.

    Pinned, it stays in the tree that was there then: what is read through it is of one moment. Equal to the one that is
    not pinned.
    """

    shelf: Shelf
    path: str = ""
    _pinned: Tree | None = field(default=None, compare=False, repr=False)

    def __truediv__(self, below: str) -> TreePath:
        return TreePath(self.shelf, f"{self.path}/{below}" if self.path else below, self._pinned)

    def __str__(self) -> str:
        return f"{self.shelf.label}{self.path}"

    @property
    def name(self) -> str:
        """The last part."""
        return self.path.rpartition("/")[2]

    @property
    def parent(self) -> TreePath:
        """The folder that it is in."""
        return TreePath(self.shelf, self.path.rpartition("/")[0], self._pinned)

    def pinned(self) -> TreePath:
        """The same in the tree of this moment. Raises as ``Shelf.tree``."""
        return TreePath(self.shelf, self.path, self.shelf.tree())

    def live(self) -> TreePath:
        """The same in whatever tree is there when it is asked."""
        return TreePath(self.shelf, self.path) if self._pinned else self

    def signature(self) -> str | None:
        """Of a file its hash, of the whole place one that changes with any file; None when it is not there."""
        tree = self._tree()
        return tree.signatures.get(self.path) if self.path else tree.revision

    def read_bytes(self) -> bytes | None:
        """The file's content; None when it is not there."""
        return self._tree().files.get(self.path)

    def is_file(self) -> bool:
        """As ``Path``."""
        return self.path in self._tree().files

    def is_dir(self) -> bool:
        """As ``Path``; the place itself is always there."""
        return self.path in self._tree().below

    def iterdir(self) -> Iterator[TreePath]:
        """As ``Path``, sorted; nothing when it is not there."""
        for name in sorted(self._tree().below.get(self.path, ())):
            yield self / name

    def __lt__(self, other: TreePath) -> bool:
        return self.path < other.path

    def _tree(self) -> Tree:
        return self._pinned or self.shelf.tree()


AnyPath = Path | TreePath


def live(path: AnyPath) -> AnyPath:
    """The path without the tree that it may be pinned to."""
    return path.live() if isinstance(path, TreePath) else path


def open_places(typed: Sequence[str | Path | TreePath], database: Shelf | None = None) -> list[AnyPath]:
    """The places that settings name: a folder, ``package:shop.mail``, ``package:shop.mail/templates``, ``database:``.

    Raises ``ConfigurationError`` for none at all, for a folder or package that is not there, and for ``database:``
    without ``database``.
    """
    if not typed:
        raise ConfigurationError(
            "templates: no place is named, so that every mail would fail. Name a folder in OUTBOX_MAIL_TEMPLATES"
        )
    opened = [_opened(place, database) for place in typed]
    for place in opened:
        if isinstance(place, Path) and not place.is_dir():
            raise ConfigurationError(
                f"templates: the folder {str(place.absolute())!r} is not there. "
                "Make it, or name another in OUTBOX_MAIL_TEMPLATES"
            )
    return opened


def _opened(typed: str | Path | TreePath, database: Shelf | None) -> AnyPath:
    if isinstance(typed, TreePath):
        return typed
    text = str(typed)
    if text.startswith(PACKAGE):
        return package_place(text)
    if text.startswith(DATABASE):
        if text != DATABASE:
            raise ConfigurationError(f"templates: {text!r}: nothing may follow {DATABASE!r}. It is the service's own")
        if database is None:
            raise ConfigurationError(f"templates: there is no database here for {DATABASE!r}. Name a folder or package")
        return TreePath(database)
    return Path(typed)


def package_place(typed: str) -> AnyPath:
    """The templates inside a package. In a zip, or installed as links, they are read once: they don't change.

    Imports the package. Raises ``ConfigurationError`` when it or its folder is not there, when it is a namespace
    package (several folders, so that which file counts is nobody's decision), or beyond 5,000 files or 100 MB.
    """
    parsed = _PACKAGE.fullmatch(typed.removeprefix(PACKAGE))
    if parsed is None or ".." in typed:
        raise ConfigurationError(
            f"templates: {typed[:200]!r} names no package. Write package:shop.mail or package:shop.mail/templates"
        )
    package, folder = parsed["package"], parsed["folder"].strip("/")
    try:
        module = importlib.import_module(package)
    except ModuleNotFoundError as error:
        raise ConfigurationError(f"templates: {typed!r}: {error}. Install it, or mend its name") from None
    except Exception as error:
        raise ConfigurationError(
            f"templates: {typed!r}: importing {package} failed ({type(error).__name__}). Mend the package"
        ) from error
    if not getattr(module, "__file__", None) or not hasattr(module, "__path__"):
        raise ConfigurationError(
            f"templates: {typed!r}: {package} is no regular package. Give its folder an __init__.py, "
            "or name a folder of templates"
        )
    place: Traversable = importlib.resources.files(module)
    for part in folder.split("/") if folder else ():
        place = place.joinpath(part)
    if not place.is_dir():
        raise ConfigurationError(f"templates: {typed!r}: the package has no folder {folder!r}. Is it in its wheel?")
    if isinstance(place, Path) and not _is_linked(place):
        return place
    files: dict[str, bytes] = {}
    size = 0
    for path, file in _files_below(place, "", 0):
        files[path] = file.read_bytes()
        size += len(files[path])
        if len(files) > _MOST_FILES or size > _MOST_BYTES:
            raise ConfigurationError(
                f"templates: {typed!r}: it has more than {_MOST_FILES} files or {_MOST_BYTES} bytes. "
                "Name the folder that has the templates alone"
            )
    return TreePath(FixedShelf(f"{typed}/", Tree(files)))


def _is_linked(folder: Path) -> bool:
    """Whether an installer made links of a package's files, which lead out of its folder."""
    real = folder.resolve()
    return any(not file.resolve().is_relative_to(real) for file in folder.rglob("*"))


def _files_below(folder: Traversable, prefix: str, depth: int) -> Iterator[tuple[str, Traversable]]:
    if depth > _DEEPEST:
        return
    for entry in folder.iterdir():
        if entry.name.endswith((".py", ".pyc")) or entry.name in {"__pycache__", ""}:
            continue
        if entry.is_dir():
            yield from _files_below(entry, f"{prefix}{entry.name}/", depth + 1)
        else:
            yield f"{prefix}{entry.name}", entry
