"""Choose the locale of plurals, month names and durations in each file of a template."""

import re
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from babel import Locale
from jinja2 import Environment, nodes

from outbox_mail.mail.templates.jinja.allowlist import is_hook_filter
from outbox_mail.mail.templates.jinja.filters import add_filters
from outbox_mail.mail.templates.jinja.gettext_functions import find_message_keys
from outbox_mail.mail.templates.jinja.sandbox import ResourceLimitedEnvironment
from outbox_mail.mail.templates.storage.locale_folders import parse_folder_locale
from outbox_mail.mail.templates.storage.lookup import LocaleLoader, UnreadableFileError
from outbox_mail.mail.templates.translation.catalogs import LocaleCatalogs
from outbox_mail.mail.templates.translation.locale_filters import LocaleFilters, resolve_locale

_REFERENCES: Final = (nodes.Extends, nodes.Include, nodes.Import, nodes.FromImport)
_MARKUP: Final = re.compile(r"<style[^<]*|<[^<>]*>|&\w+;", re.IGNORECASE)
_LETTER: Final = re.compile(r"[^\W\d_]")


@dataclass(frozen=True, slots=True)
class _File:
    locale: Locale
    """The language of the file's own words."""
    forms: dict[str, Locale]
    """The language of each string in the file, any of which may be a plural form."""
    filters: LocaleFilters
    environment: Environment


class FileLanguages:
    """Makes month names and durations follow the language of the body, and a plural the language of its words.

    A file that a locale folder or a catalogue translates is in the message's locale. Any other is in ``language``,
    which comes from the manifest or from the default locale.
    """

    def __init__(
        self,
        name: str,
        language: str,
        chain: Collection[str],
        environment: ResourceLimitedEnvironment,
        catalogs: LocaleCatalogs,
    ) -> None:
        self._name = name
        self._declared = resolve_locale(language)
        self._requested = resolve_locale(catalogs.locale)
        self._chain = chain
        self._environment = environment
        self._catalogs = catalogs
        self._has_one_language = _is_same_language(self._declared, self._requested)
        self._files: dict[str, _File] = {}
        self._body_locale: Locale | None = None
        self._body_forms: dict[str, Locale] = {}

    def select_environment(self, file: str, source: str) -> Environment:
        """Return an environment whose filters print words in the right language for the file."""
        if self._has_one_language:
            return self._environment
        if file not in self._files:
            # Another thread may render the file as soon as it is stored.
            found = self._read_file(file, source)
            self._apply_body(found)
            self._files[file] = found
        return self._files[file].environment

    def follow_body(self, bodies: Collection[str], loader: LocaleLoader) -> None:
        """Make the untranslated files follow the language of the bodies, which must have been loaded.

        If the bodies have no single language, each file keeps its own.
        """
        if self._has_one_language:
            return
        locales = self._find_body_locales(bodies, loader)
        if len(locales) == 1:
            (self._body_locale,) = locales
        for body in bodies:
            self._body_forms |= self._files[body].forms
        for file in self._files.values():
            self._apply_body(file)

    def _apply_body(self, file: _File) -> None:
        # A translated subject or footer needs its own month names, even if the body has no translation.
        is_translated = file.locale is self._requested
        file.filters.text_locale = file.locale if is_translated else self._body_locale or file.locale
        # The body may pass its own plural forms to a shared macro.
        file.filters.form_locales = self._body_forms | file.forms

    def _find_body_locales(self, bodies: Collection[str], loader: LocaleLoader) -> set[Locale]:
        """Return the languages of the bodies, and of the files to which they leave their text."""
        locales = set()
        names = list(bodies)
        for name in names:
            file = self._files[name]
            if file.locale is self._requested:
                locales.add(self._requested)
                continue
            tree = self._environment.parse(loader.sources[name])
            has_text = _has_text(tree)
            if has_text or _passes_words(tree):
                locales.add(self._declared)
            for reference in tree.find_all(_REFERENCES):
                included = self._load_reference(reference, loader)
                if included is None:
                    if not has_text:
                        return set()
                elif included not in names and (not has_text or included.startswith(f"{self._name}/")):
                    names.append(included)
        return locales

    def _load_reference(self, reference: nodes.Node, loader: LocaleLoader) -> str | None:
        """Load the file that a tag includes, and return its name. Return None if only rendering can tell."""
        target = getattr(reference, "template", None)
        if isinstance(target, nodes.Const):
            # A missing or broken file is reported if it is rendered.
            with suppress(Exception):
                return str(loader.load(self._environment, target.value).filename)
        return None

    def _read_file(self, name: str, source: str) -> _File:
        tree = self._environment.parse(source)
        literals = {node.value for node in tree.find_all(nodes.Const) if isinstance(node.value, str)}
        translations = self._find_translations(tree)
        folder = name.rpartition("/")[0]
        if folder != self._name and parse_folder_locale(folder.rpartition("/")[2]) in self._chain:
            locale = self._requested
            forms = dict.fromkeys(literals, self._requested)
        else:
            locale = self._requested if translations else self._declared
            # A catalogue leaves the file's other strings in their own language.
            forms = dict.fromkeys(literals - translations.keys(), self._declared)
        forms = dict.fromkeys(translations.values(), self._requested) | forms
        filters = LocaleFilters(self._requested)
        filters.plural_locale = locale
        return _File(locale, forms, filters, self._build_overlay(filters))

    def _find_translations(self, tree: nodes.Template) -> dict[str, str]:
        keys = find_message_keys(self._environment, tree)
        try:
            return {key: text for key in keys if (text := self._catalogs.find_translation(key, None))}
        except UnreadableFileError:
            return {}  # Rendering reports the broken catalogue.

    def _build_overlay(self, filters: LocaleFilters) -> Environment:
        overlay = self._environment.overlay()
        built_in = {
            name: function for name, function in filters.get_filters().items() if not is_hook_filter(overlay, name)
        }
        add_filters(overlay, built_in)
        return overlay


def _has_text(tree: nodes.Template) -> bool:
    """Return whether a file has words outside its Jinja tags and its markup."""
    text = "".join(node.data for node in tree.find_all(nodes.TemplateData))
    return _LETTER.search(_MARKUP.sub("", text)) is not None


def _passes_words(tree: nodes.Template) -> bool:
    """Return whether a file has strings that another file may print, as in ``{{ button("Pay now") }}``."""
    literals = (node for parent in tree.find_all((nodes.Call, nodes.Assign)) for node in parent.find_all(nodes.Const))
    return any(isinstance(node.value, str) and _LETTER.search(node.value) for node in literals)


def _is_same_language(declared: Locale, requested: Locale) -> bool:
    # Text in "en" is also text in "en-GB", whose readers expect the day before the month.
    return str(requested) in {str(declared), f"{declared}_{requested.territory}"}
