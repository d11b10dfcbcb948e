"""Find and load template files, searching the template folders in order and preferring the most specific locale."""

import copy
import re
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import CodeType
from typing import Any, Final

from jinja2 import BaseLoader, Environment, Template, TemplateNotFound
from jinja2.exceptions import TemplateRuntimeError

from outbox_mail.errors import ErrorClass, TemplateError
from outbox_mail.mail.templates.manifest import FILE_NAME
from outbox_mail.mail.templates.names import (
    IN_HTML,
    has_includable_extension,
    is_html_filename,
    is_template_name,
    is_valid_include_path,
)
from outbox_mail.mail.templates.render_limits import RenderLimitError
from outbox_mail.mail.templates.storage.file_cache import FileChangeTracker, Signature
from outbox_mail.mail.templates.storage.layout import HTML, SUBJECT, TEXT, find_layout_problem
from outbox_mail.mail.templates.storage.locale_folders import find_locale_folder, parse_folder_locale
from outbox_mail.mail.templates.storage.sources import AnyPath, InMemoryPath, get_latest_version_path
from outbox_mail.text import suggest_close_match

_MARKER_FILES: Final = (SUBJECT, TEXT, HTML, FILE_NAME)
_MAX_WATCHED: Final = 500
_MAX_REMEMBERED_MISSES: Final = 1000
_MISS_SECONDS: Final = 5.0
_UNESCAPED: Final = re.compile(r"\b(?:safe|xmlattr|autoescape)\b|style\s*=\s*[\"'][^\"'<>]*\{\{", re.IGNORECASE)
"""Constructs that let a parameter produce tags, attributes or styles."""
NESTING_ERRORS: Final = (RecursionError, MemoryError, SyntaxError)
"""The exceptions that Python raises when compiling deeply nested code."""


@dataclass(frozen=True, slots=True)
class _Miss:
    description: str
    expires_at: float


class TemplateSearchPath:
    """The template search path. If two folders have a template of the same name, the earlier one wins."""

    def __init__(self, roots: Sequence[AnyPath]) -> None:
        self.roots = tuple(roots)
        self._misses: dict[str, _Miss] = {}

    def pin(self, watch: FileChangeTracker) -> TemplateSearchPath:
        """Return a copy of this search path that is pinned to the currently active template versions.

        This keeps a template and its layouts consistent if another version is activated while they are loading.
        """
        roots: list[AnyPath] = []
        for root in self.roots:
            pinned = root.pin() if isinstance(root, InMemoryPath) else root
            if isinstance(pinned, InMemoryPath):
                watch.track(pinned)
            roots.append(pinned)
        # The copy shares the remembered misses.
        search_path = copy.copy(self)
        search_path.roots = tuple(roots)
        return search_path

    def find_template_folder(self, name: str, watch: FileChangeTracker) -> AnyPath:
        """Return the folder of the named template, or raise ``TemplateError`` if it is not found.

        The error is retryable if a configured template folder is missing or all of them are empty, because a volume
        may not be mounted yet.
        """
        for root in self.roots:
            if any(watch.track(root / name / marker) for marker in _MARKER_FILES):
                if _is_inside_another_template(root, name):
                    break
                return root / name
        for root in self.roots:
            if not root.is_dir():
                raise TemplateError(
                    "template_unreadable",
                    f"the template folder {str(root)!r} does not exist. Check that it is mounted",
                    error_class=ErrorClass.UNAVAILABLE,
                )
        # The description needs a scan of all templates, which is too slow to repeat for each email during a deploy.
        miss = self._misses.get(name)
        if miss is None or miss.expires_at <= time.monotonic():
            miss = _Miss(self._describe_missing_template(name), time.monotonic() + _MISS_SECONDS)
            if len(self._misses) >= _MAX_REMEMBERED_MISSES:
                self._misses.clear()
            self._misses[name] = miss
        raise TemplateError("template_not_found", miss.description)

    def _describe_missing_template(self, name: str) -> str:
        """Return the text of the error. Raise a transient ``TemplateError`` if there are no templates at all."""
        names = list(self.list_names())
        problem = find_layout_problem(self.roots, names)
        if problem:
            # The mount point of an unmounted volume exists but is empty.
            raise TemplateError("template_unreadable", ". ".join(problem), error_class=ErrorClass.UNAVAILABLE)
        suggestion = suggest_close_match(name, names)
        create = f"{suggestion} If not, create" if suggestion else "Create"
        roots = " or ".join(str(root) for root in self.roots)
        return (
            f"there is no template {name!r}. {create} a folder of that name in {roots}, containing {SUBJECT} and "
            f"{HTML} or {TEXT}, and requeue the message"
        )

    def require_inside_template_folders(self, path: AnyPath) -> None:
        """Raise a transient ``TemplateError`` if the path resolves outside the template folders.

        Links within and between the folders are allowed, as in a mounted ConfigMap.
        """
        if isinstance(path, InMemoryPath):
            return
        # Try twice, because a folder's symbolic link may be swapped during the first check.
        for _ in range(2):
            real = path.resolve()
            if any(real.is_relative_to(root.resolve()) for root in self.roots if isinstance(root, Path)):
                return
        raise TemplateError(
            "template_unreadable",
            f"{str(path)!r} is a link that points outside the template folders. Copy the file, or add its "
            "folder to OUTBOX_MAIL_TEMPLATES",
            error_class=ErrorClass.UNAVAILABLE,
        )

    def list_names(self) -> Iterator[str]:
        """Yield each template name once, in no particular order."""
        seen: set[str] = set()
        for root in self.roots:
            for name in _iter_template_names(root, ""):
                if name not in seen:
                    seen.add(name)
                    yield name


def _is_inside_another_template(root: AnyPath, name: str) -> bool:
    parts = name.split("/")
    parents = ["/".join(parts[:depth]) for depth in range(1, len(parts))]
    return any((root / parent / marker).is_file() for parent in parents for marker in _MARKER_FILES)


def _iter_template_names(folder: AnyPath, prefix: str) -> Iterator[str]:
    try:
        entries = sorted(entry for entry in folder.iterdir() if entry.is_dir())
    except OSError:
        return
    for entry in entries:
        name = prefix + entry.name
        if not is_template_name(name):
            continue
        if any((entry / marker).is_file() for marker in _MARKER_FILES):
            yield name
        else:
            yield from _iter_template_names(entry, f"{name}/")


def list_locales(folder: AnyPath) -> tuple[str, ...]:
    """Return the sorted locales that a template folder has files for, in their standard spelling."""
    return tuple(sorted({locale for name in list_content_folders(folder) if (locale := parse_folder_locale(name))}))


def list_content_folders(folder: AnyPath) -> list[str]:
    """Return the sorted names of the subfolders that contain a subject or body file."""
    return sorted(
        entry.name
        for entry in folder.iterdir()
        if entry.is_dir() and any((entry / marker).is_file() for marker in (SUBJECT, TEXT, HTML))
    )


@dataclass(frozen=True, slots=True)
class CompiledFile:
    """A compiled template file, with its source text and a fingerprint for detecting changes to the file."""

    signature: Signature | None
    code: CodeType
    source: str


class CompiledTemplateCache:
    """A cache of compiled files, shared by all templates that include them.

    Each file has at most two entries: one with autoescaping and one without.
    """

    def __init__(self) -> None:
        self._entries: dict[tuple[AnyPath, bool], CompiledFile] = {}
        self._lock = threading.Lock()

    def get(self, path: AnyPath, signature: Signature | None, *, escapes: bool) -> CompiledFile | None:
        """Return the cached compiled file, or None if it is not cached or the file has changed since."""
        found = self._entries.get((path, escapes))
        if found is None or found.signature != signature:
            return None
        return found

    def put(self, path: AnyPath, compiled: CompiledFile, *, escapes: bool) -> None:
        """Cache the compiled file."""
        with self._lock:
            self._entries[get_latest_version_path(path), escapes] = compiled


class LocaleLoader(BaseLoader):
    """A Jinja2 loader that loads the files of one template in one locale, and tracks them for changes.

    For the locale ``tr-TR``, it looks for ``folder/file.html`` in ``folder/tr-TR/``, then ``folder/tr/``, then
    ``folder/``. If there are several template folders, the one that contains this template is searched first.
    """

    def __init__(
        self, folders: TemplateSearchPath, locales: tuple[str, ...], codes: CompiledTemplateCache, max_bytes: int
    ) -> None:
        self._folders = folders
        self._locales = locales
        self._code_cache = codes
        self._max_bytes = max_bytes
        self.own: AnyPath | None = None
        """The root of the source that contains the template."""
        self.watch = FileChangeTracker()
        self.sources: dict[str, str] = {}
        """The text of each loaded file, keyed by the name shown in errors."""
        self.select_environment: Callable[[str, str], Environment] | None = None
        """Returns the environment for a file's name and text, if the files are in different languages."""
        self._may_write: dict[tuple[int, tuple[str, ...]], bool] = {}
        self._has_external_markup = False

    def load(self, environment: Environment, name: object, globals: Any = None) -> Any:  # noqa: A002 - as in Jinja2
        """Load and compile a file that a template includes, imports or extends.

        Raises ``TemplateNotFound``, ``DisallowedFileError``, ``UnreadableFileError``, ``TemplateError`` or a compiler
        error.
        """
        file = str(name).removesuffix(IN_HTML)
        if not isinstance(name, str) or not is_valid_include_path(file):
            raise TemplateNotFound(
                file[:200],
                message="the included file's name must be a plain path inside the template folders, "
                "such as _layouts/base.html",
            )
        missed = FileChangeTracker()
        roots = self._folders.roots
        if not has_includable_extension(file):
            if any(
                missed.track(root / _localize_path(root, file, locale, missed))
                for root in roots
                for locale in (*self._locales, "")
            ):
                raise DisallowedFileError(file)
            raise TemplateNotFound(file)
        if self.own is not None:
            roots = (self.own, *(root for root in roots if root != self.own))
        for root in roots:
            for locale in (*self._locales, ""):
                found = self.load_from_root(environment, root, name, locale, missed, globals)
                if found is not None:
                    # Watch the earlier candidates, which would take precedence if created. Names with no match are not
                    # watched: parameters could generate any number of them, and the next render searches again anyway.
                    self.watch.seen.update(missed.seen)
                    for folder, names in missed.listings.items():
                        self.watch.listings.setdefault(folder, names)
                    if len(self.watch.seen) > _MAX_WATCHED:
                        raise TemplateRuntimeError(
                            f"the template includes more than {_MAX_WATCHED} files. Reduce the number of included files"
                        )
                    return found
        raise TemplateNotFound(file)

    def report_markup(self, html: str) -> None:
        """Record that HTML came from outside the template files, so that ``may_contain()`` always returns True."""
        if "<" in html:
            self._has_external_markup = True

    def may_contain(self, *words: str) -> bool:
        """Return whether the markup that this template renders could contain any of the given lowercase strings.

        For speed, this searches the template sources, not the output. The result is cached until another file is
        loaded.
        """
        if self._has_external_markup:
            return True
        # Files are only ever added.
        key = len(self.sources), words
        known = self._may_write.get(key)
        if known is None:
            known = any(
                _UNESCAPED.search(source) or any(word in source.lower() for word in words)
                for source in list(self.sources.values())
            )
            self._may_write[key] = known
        return known

    def load_from_root(
        self,
        environment: Environment,
        root: AnyPath,
        name: str,
        locale: str,
        watch: FileChangeTracker,
        globals: Any = None,  # noqa: A002 - as in Jinja2
    ) -> Template | None:
        """Load and compile a file from one template folder and locale. Return None if the file does not exist.

        The file is added to the ``watch`` tracker so that later changes are detected.
        """
        relative_path = _localize_path(root, name.removesuffix(IN_HTML), locale, watch)
        path = root / relative_path
        if not watch.track(path):
            return None
        found = self._code_cache.get(path, watch.seen[path], escapes=is_html_filename(name))
        if found is None:
            self._folders.require_inside_template_folders(path)
            try:
                source = watch.read(path, self._max_bytes)
            except ValueError as problem:
                raise UnreadableFileError(relative_path, str(problem)) from None
            if source is None:
                return None
            self.sources[relative_path] = source
            code = _compile_file(environment, source, name, relative_path)
            found = CompiledFile(watch.seen[path], code, source)
            self._code_cache.put(path, found, escapes=is_html_filename(name))
        self.sources[relative_path] = found.source
        if self.select_environment is not None:
            environment = self.select_environment(relative_path, found.source)
        if globals is None:
            # A plain dict, as it is copied for each render.
            globals = dict(environment.globals)  # noqa: A001 - as in Jinja2
        return environment.template_class.from_code(environment, found.code, globals, None)


def _compile_file(environment: Environment, source: str, name: str, relative_path: str) -> CodeType:
    try:
        return environment.compile(source, name, relative_path)
    except NESTING_ERRORS as error:
        if isinstance(error, SyntaxError) and error.msg.startswith(("'break'", "'continue'")):
            raise UnreadableFileError(relative_path, "break and continue must be inside a for loop") from None
        raise TemplateTooComplexError(
            relative_path,
            "the template is nested too deeply to compile. Reduce the nesting of its blocks and expressions",
        ) from None
    except RenderLimitError as error:
        raise TemplateTooComplexError(relative_path, str(error)) from None


def _localize_path(root: AnyPath, name: str, locale: str, watch: FileChangeTracker) -> str:
    """Insert the locale folder into a path. For example, ``welcome/body.txt`` becomes ``welcome/tr/body.txt``."""
    folder, _, file = name.rpartition("/")
    locale_folder = find_locale_folder(root / folder if folder else root, locale, watch) if locale else ""
    return "/".join(part for part in (folder, locale_folder, file) if part)


class DisallowedFileError(TemplateRuntimeError):
    """Raised when a template includes a file whose extension is not allowed.

    It does not subclass ``TemplateNotFound``, so that Jinja2's ``ignore missing`` option cannot suppress it.
    """

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.name = name


class TemplateTooComplexError(RenderLimitError):
    """Raised when a template file is too complex or too deeply nested to compile."""

    def __init__(self, file: str, problem: str) -> None:
        super().__init__(problem)
        self.file = file


class UnreadableFileError(TemplateRuntimeError):
    """Raised when a template file or catalogue is too large or malformed."""

    def __init__(self, file: str, problem: str) -> None:
        super().__init__(problem)
        self.file = file
