"""Choose the locale of plurals, month names and durations for a template whose manifest has ``language``."""

from __future__ import annotations

from collections.abc import Collection

from babel import Locale
from jinja2 import Environment, nodes

from outbox_mail.mail.templates.jinja.allowlist import is_hook_filter
from outbox_mail.mail.templates.jinja.filters import add_filters
from outbox_mail.mail.templates.jinja.gettext_functions import find_message_keys
from outbox_mail.mail.templates.jinja.sandbox import ResourceLimitedEnvironment
from outbox_mail.mail.templates.storage.lookup import UnreadableFileError
from outbox_mail.mail.templates.translation.catalogs import LocaleCatalogs
from outbox_mail.mail.templates.translation.locale_filters import LocaleFilters, resolve_locale


class FileLanguages:
    """Makes a translated file follow the message's locale, and any other file follow ``language``."""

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
        self._overlays: dict[str, Environment] = {}

    def select_environment(self, file: str, source: str) -> Environment:
        """Return an environment whose filters print words in the file's language."""
        folder = file.rpartition("/")[0]
        is_in_locale_folder = folder != self._name and folder.rpartition("/")[2] in self._chain
        if is_in_locale_folder or _is_same_language(self._declared, self._requested):
            return self._environment
        if file not in self._overlays:
            self._overlays[file] = self._build_overlay(self._build_filters(source))
        return self._overlays[file]

    def _build_filters(self, source: str) -> LocaleFilters:
        tree = self._environment.parse(source)
        keys = find_message_keys(self._environment, tree)
        try:
            translated = {key for key in keys if self._catalogs.find_translation(key, None)}
        except UnreadableFileError:
            translated = set()  # Rendering reports the broken catalogue.
        filters = LocaleFilters(self._requested)
        if translated:
            # A catalogue leaves the file's other strings in their own language.
            literals = {node.value for node in tree.find_all(nodes.Const) if isinstance(node.value, str)}
            filters.form_locales = dict.fromkeys(literals - translated, self._declared)
        else:
            filters.text_locale = self._declared
        return filters

    def _build_overlay(self, filters: LocaleFilters) -> Environment:
        overlay = self._environment.overlay()
        built_in = {
            name: function for name, function in filters.get_filters().items() if not is_hook_filter(overlay, name)
        }
        add_filters(overlay, built_in)
        return overlay


def _is_same_language(declared: Locale, requested: Locale) -> bool:
    # Text in "en" is also text in "en-GB", whose readers expect the day before the month.
    return str(requested) in {str(declared), f"{declared}_{requested.territory}"}
