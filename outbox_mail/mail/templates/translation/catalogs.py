"""Find the gettext catalogues of a locale in the template sources, and look up translations in them."""

import threading
from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache
from gettext import c2py
from typing import Final

from babel.messages.plurals import get_plural

from outbox_mail.mail.templates.known_locales import is_known_locale
from outbox_mail.mail.templates.names import build_locale_chain
from outbox_mail.mail.templates.render_limits import RenderCostMeter
from outbox_mail.mail.templates.storage.catalog_files import (
    CATALOG_SUFFIXES,
    MAX_CATALOG_BYTES,
    ParsedCatalog,
    parse_catalog,
)
from outbox_mail.mail.templates.storage.file_cache import FileChangeTracker
from outbox_mail.mail.templates.storage.lookup import TemplateSearchPath, UnreadableFileError
from outbox_mail.mail.templates.storage.sources import AnyPath
from outbox_mail.mail.templates.translation.locale_filters import build_lookup_order, resolve_locale

_FOLDER: Final = "_translations"
_MESSAGES: Final = "LC_MESSAGES"


class LocaleCatalogs:
    """The gettext translation catalogues for one template in one locale. Instances are thread-safe.

    The catalogues are read on first use, so they cannot slow down or break a template that translates nothing.
    """

    def __init__(
        self, folders: TemplateSearchPath, locale: str, watch: FileChangeTracker, meter: RenderCostMeter
    ) -> None:
        self._folders = folders
        self.locale = locale
        self._watch = watch
        self._meter = meter
        self._lock = threading.Lock()
        self._catalogs: list[ParsedCatalog] | None = None
        self.files: dict[str, bytes] = {}
        """The loaded files, under paths that give the same lookup order in a snapshot."""

    def find_translation(self, key: str, count: int | None) -> str | None:
        """Return the translation from the most specific catalogue that has one, in the plural form for ``count``."""
        for catalog in self.load():
            forms = catalog.messages.get(key)
            if not forms:
                continue
            index = 0
            if count is not None:
                plural_rule = catalog.plural_rule or _build_plural_rule(self.locale)
                index = plural_rule(count)
            if 0 <= index < len(forms) and forms[index]:
                return forms[index]
        return None

    def load(self) -> list[ParsedCatalog]:
        """Return the catalogues in lookup order. Raises ``UnreadableFileError`` if one is invalid."""
        if self._catalogs is None:
            with self._lock, self._meter.pause_cpu_limit():
                if self._catalogs is None:
                    found = list(self._read_catalogs())
                    self.files = {
                        f"{_FOLDER}/{self.locale}/{_MESSAGES}/{index:04}-{name}": catalog.data
                        for index, (name, catalog) in enumerate(found)
                    }
                    self._catalogs = [catalog for _, catalog in found]
        return self._catalogs

    def _read_catalogs(self) -> Iterator[tuple[str, ParsedCatalog]]:
        for tag in build_lookup_order(self.locale):
            for _, root, name in _find_catalog_files(self._folders.roots, self._watch, tag):
                path = root / name
                self._folders.require_inside_template_folders(path)
                data = self._watch.read_bytes(path, MAX_CATALOG_BYTES)
                if data is not None:
                    parsed = _parse_cached(data, path.name)
                    if isinstance(parsed, str):
                        raise UnreadableFileError(name, parsed)
                    yield path.name, parsed


def list_catalog_locales(roots: Sequence[AnyPath]) -> set[str]:
    """Return the locales that have a catalogue in any template source."""
    return {tag for tag, _, _ in _find_catalog_files(roots, FileChangeTracker())}


def _find_catalog_files(
    roots: Sequence[AnyPath], watch: FileChangeTracker, locale: str | None = None
) -> Iterator[tuple[str, AnyPath, str]]:
    """Yield the locale, source and relative path of each catalogue, optionally for only one locale."""
    for root in roots:
        for prefix, folder in ((f"{_FOLDER}/", root / _FOLDER), ("", root)):
            paths: dict[str, str] = {}
            for entry in watch.list_folder(folder):
                chain = build_locale_chain(entry.removesuffix(".po").removesuffix(".mo"))
                if not chain or locale not in (None, chain[0]) or not is_known_locale(chain[0]):
                    continue
                paths[entry] = chain[0]
                for below in (f"{entry}/{_MESSAGES}", entry):
                    paths |= {f"{below}/{name}": chain[0] for name in watch.list_folder(folder / below)}
            for path, tag in paths.items():
                # A compiled file may be older than its source.
                if path.endswith(CATALOG_SUFFIXES) and f"{path.removesuffix('.mo')}.po" not in paths:
                    yield tag, root, prefix + path


@lru_cache(maxsize=128)
def _parse_cached(data: bytes, name: str) -> ParsedCatalog | str:
    """Return the parsed catalogue, or an error message if the file is invalid.

    The error is returned instead of raised so that it is cached too, and the file is not parsed again for every email.
    """
    try:
        return parse_catalog(data, name)
    except ValueError as problem:
        return str(problem)


@lru_cache(maxsize=128)
def _build_plural_rule(locale: str) -> Callable[[int], int]:
    return c2py(get_plural(resolve_locale(locale)).plural_expr)
