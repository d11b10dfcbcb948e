"""Where a template's files are: the first folder that has it, and in it the most special locale."""

from __future__ import annotations

import re
import threading
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import CodeType
from typing import Any, Final

from jinja2 import BaseLoader, Environment, Template, TemplateNotFound
from jinja2.exceptions import TemplateRuntimeError

from outbox_mail.errors import ErrorClass, TemplateError
from outbox_mail.mail.templates.file_cache import Signature, Watch
from outbox_mail.mail.templates.manifest import FILE_NAME
from outbox_mail.mail.templates.names import (
    IN_HTML,
    is_file_name,
    is_html,
    is_included_type,
    is_template_name,
    locale_chain,
)
from outbox_mail.mail.templates.render_limits import LimitError
from outbox_mail.mail.templates.sources import AnyPath, TreePath, live
from outbox_mail.text import did_you_mean

SUBJECT: Final = "subject.txt"
TEXT: Final = "body.txt"
HTML: Final = "body.html"
_MARKS: Final = (SUBJECT, TEXT, HTML, FILE_NAME)
_MOST_WATCHED: Final = 500
_UNESCAPED: Final = re.compile(r"\b(?:safe|xmlattr|autoescape)\b|style\s*=\s*[\"'][^\"'<>]*\{\{", re.IGNORECASE)
"""With one of these a parameter may write tags, attributes or styles."""
TOO_DEEP: Final = (RecursionError, MemoryError, SyntaxError)
"""What Python answers when what it compiles is nested deeply."""


class Folders:
    """The folders of templates; of two templates with one name the one in the earlier folder counts."""

    def __init__(self, roots: Sequence[AnyPath]) -> None:
        self.roots = tuple(roots)

    def pinned(self, watch: Watch) -> Folders:
        """The same, with what is not on the disk as it is at this moment, all of it remembered.

        So a template, its locales and its layouts are of one version even when another becomes active meanwhile.
        """
        roots: list[AnyPath] = []
        for root in self.roots:
            pinned = root.pinned() if isinstance(root, TreePath) else root
            if isinstance(pinned, TreePath):
                watch.look(pinned)
            roots.append(pinned)
        return Folders(roots)

    def of_template(self, name: str, watch: Watch) -> AnyPath:
        """The folder of a template.

        Raises ``TemplateError``: permanent with ``template_not_found``, unavailable when a root is not there or
        nothing is in any (a volume that is not mounted).
        """
        for root in self.roots:
            if any(watch.look(root / name / mark) for mark in _MARKS):
                if any((root / above / mark).is_file() for above in _above(name) for mark in _MARKS):
                    break
                return root / name
        for root in self.roots:
            if not root.is_dir():
                raise TemplateError(
                    "template_unreadable",
                    f"the folder of templates {str(root)!r} is not there. Check that it is mounted",
                    error_class=ErrorClass.UNAVAILABLE,
                )
        if next(self.names(), None) is None:
            # Where a volume is not mounted, its folder is there and empty.
            advice = "Check that it is the right folder, and mounted"
            if any((root / SUBJECT).is_file() for root in self.roots):
                advice = "It is one itself: name the folder above it"
            raise TemplateError(
                "template_unreadable",
                f"there is no template at all in {' or '.join(str(root) for root in self.roots)}. {advice}",
                error_class=ErrorClass.UNAVAILABLE,
            )
        close = did_you_mean(name, self.names())
        raise TemplateError(
            "template_not_found",
            f"there is no template {name!r}. {f'{close} If not, make' if close else 'Make'} a folder of that name with "
            f"{SUBJECT} and {HTML} or {TEXT} in it below {' or '.join(str(root) for root in self.roots)} and requeue "
            "the message",
        )

    def require_inside(self, path: AnyPath) -> None:
        """Links may lead from place to place, as those of a mounted ConfigMap do, and no further.

        Raises ``TemplateError`` (unavailable).
        """
        if isinstance(path, TreePath):
            return
        # A second look, as the link of a whole folder may be switched during the first.
        for _ in range(2):
            real = path.resolve()
            if any(real.is_relative_to(root.resolve()) for root in self.roots if isinstance(root, Path)):
                return
        raise TemplateError(
            "template_unreadable",
            f"{str(path)!r} is a link that leads out of the templates' folders. Copy the file, or name its folder in "
            "OUTBOX_MAIL_TEMPLATES, too",
            error_class=ErrorClass.UNAVAILABLE,
        )

    def names(self) -> Iterator[str]:
        """Every template's name, in no order, each once."""
        seen: set[str] = set()
        for root in self.roots:
            for name in _names_below(root, ""):
                if name not in seen:
                    seen.add(name)
                    yield name


def _above(name: str) -> Iterator[str]:
    parts = name.split("/")
    for depth in range(1, len(parts)):
        yield "/".join(parts[:depth])


def _names_below(folder: AnyPath, prefix: str) -> Iterator[str]:
    try:
        entries = sorted(entry for entry in folder.iterdir() if entry.is_dir())
    except OSError:
        return
    for entry in entries:
        name = prefix + entry.name
        if not is_template_name(name):
            continue
        if any((entry / mark).is_file() for mark in _MARKS):
            yield name
        else:
            yield from _names_below(entry, f"{name}/")


def locales_below(folder: AnyPath) -> tuple[str, ...]:
    """The locales that a template's folder has files for, sorted."""
    return tuple(name for name in mails_below(folder) if locale_chain(name)[:1] == (name,))


def mails_below(folder: AnyPath) -> list[str]:
    """The folders in a template's that have a subject or a body, sorted. Only those with a locale's name are read."""
    return sorted(
        entry.name
        for entry in folder.iterdir()
        if entry.is_dir() and any((entry / mark).is_file() for mark in (SUBJECT, TEXT, HTML))
    )


@dataclass(frozen=True, slots=True)
class Compiled:
    """A file's code, for as long as the file is as it was."""

    signature: Signature | None
    code: CodeType
    source: str


class CodeCache:
    """Compiled files, shared by all templates that include them.

    At most two entries for each file on the disk: one ``escapes`` the values that it shows.
    """

    def __init__(self) -> None:
        self._entries: dict[tuple[AnyPath, bool], Compiled] = {}
        self._lock = threading.Lock()

    def get(self, path: AnyPath, signature: Signature | None, *, escapes: bool) -> Compiled | None:
        """The code of the file as it is now, if it was compiled."""
        found = self._entries.get((path, escapes))
        return found if found is not None and found.signature == signature else None

    def put(self, path: AnyPath, compiled: Compiled, *, escapes: bool) -> None:
        """Keep it."""
        with self._lock:
            self._entries[live(path), escapes] = compiled


class LocaleLoader(BaseLoader):
    """Loads the files of one template in one locale, and remembers them in its watch.

    A name ``folder/file.html`` means, for the locale ``tr-TR``, the first of ``folder/tr-TR/file.html``,
    ``folder/tr/file.html`` and ``folder/file.html``, in the first root that has any of them. So layouts and includes
    have locales like templates. The template's own root comes first: what was checked together is sent together, and
    no other place changes it unseen.
    """

    def __init__(self, folders: Folders, locales: tuple[str, ...], codes: CodeCache, max_bytes: int) -> None:
        self._folders = folders
        self._locales = locales
        self._codes = codes
        self._max_bytes = max_bytes
        self.own: AnyPath | None = None
        """The place that the template is in."""
        self.watch = Watch()
        self.sources: dict[str, str] = {}
        """By the name that errors show."""
        self._may_write: dict[tuple[int, tuple[str, ...]], bool] = {}

    def load(self, environment: Environment, name: object, globals: Any = None) -> Any:  # noqa: A002 - as in Jinja2
        """What a template includes, imports or extends, compiled.

        Raises ``TemplateNotFound``, ``OtherFileError``, ``UnreadableFileError``, ``TemplateError`` or what the compiler
        raises.
        """
        file = str(name).removesuffix(IN_HTML)
        if not isinstance(name, str) or not is_file_name(file):
            raise TemplateNotFound(file[:200], message="it is no plain path below the template folders")
        missed = Watch()
        roots = self._folders.roots
        if not is_included_type(file):
            if any(missed.look(root / _shown(file, locale)) for root in roots for locale in (*self._locales, "")):
                raise OtherFileError(file)
            raise TemplateNotFound(file)
        for root in roots if self.own is None else (self.own, *(root for root in roots if root != self.own)):
            for locale in (*self._locales, ""):
                found = self.load_from(environment, root, name, locale, missed, globals)
                if found is not None:
                    # Those before it would be taken if they appeared. Of a name that is nowhere nothing is remembered:
                    # names made from parameters could be any number, and the next render looks again anyway.
                    self.watch.seen.update(missed.seen)
                    if len(self.watch.seen) > _MOST_WATCHED:
                        raise TemplateRuntimeError(f"it includes more than {_MOST_WATCHED} files")
                    return found
        raise TemplateNotFound(file)

    def may_write(self, *words: str) -> bool:
        """Whether HTML made of these files may have one of ``words``, in small letters, outside of escaped text.

        Looked for once, and again when a file was included for the first time: a mail's HTML is longer than its files.
        """
        # Files are only ever added.
        key = len(self.sources), words
        if (known := self._may_write.get(key)) is None:
            known = any(
                _UNESCAPED.search(source) or any(word in source.lower() for word in words)
                for source in list(self.sources.values())
            )
            self._may_write[key] = known
        return known

    def load_from(
        self,
        environment: Environment,
        root: AnyPath,
        name: str,
        locale: str,
        watch: Watch,
        globals: Any = None,  # noqa: A002 - as in Jinja2
    ) -> Template | None:
        """The compiled file of one root and locale; None when it is not there. Remembered in ``watch``."""
        shown = _shown(name.removesuffix(IN_HTML), locale)
        path = root / shown
        if not watch.look(path):
            return None
        found = self._codes.get(path, watch.seen[path], escapes=is_html(name))
        if found is None:
            self._folders.require_inside(path)
            try:
                source = watch.read(path, self._max_bytes)
            except ValueError as problem:
                raise UnreadableFileError(shown, str(problem)) from None
            if source is None:
                return None
            self.sources[shown] = source
            try:
                code = environment.compile(source, name, shown)
            except TOO_DEEP:
                raise TooComplexError(shown, "it is nested too deeply") from None
            except LimitError as error:
                raise TooComplexError(shown, str(error)) from None
            found = Compiled(watch.seen[path], code, source)
            self._codes.put(path, found, escapes=is_html(name))
        self.sources[shown] = found.source
        if globals is None:
            # A plain dict, as it is copied for each render.
            globals = dict(environment.globals)  # noqa: A001 - as in Jinja2
        return environment.template_class.from_code(environment, found.code, globals, None)


def _shown(name: str, locale: str) -> str:
    """The file's path below a place, in the folder of its locale."""
    folder, _, file = name.rpartition("/")
    return "/".join(part for part in (folder, locale, file) if part)


class OtherFileError(TemplateRuntimeError):
    """A template includes a file that is there, and is none of a template.

    It is no ``TemplateNotFound``: ``ignore missing`` would send the mail without it.
    """

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.name = name


class TooComplexError(LimitError):
    """A file of a template can't be compiled within bounds."""

    def __init__(self, file: str, problem: str) -> None:
        super().__init__(problem)
        self.file = file


class UnreadableFileError(TemplateRuntimeError):
    """A file of a template is too large or not UTF-8."""

    def __init__(self, file: str, problem: str) -> None:
        super().__init__(problem)
        self.file = file
