"""Legacy: guess which language a template's untranslated text is in, for plural forms and month names.

This guess is frozen: keep its results, and add no cases. ``language`` in ``template.toml`` bypasses it.

Without evidence, the text is taken to be in the message's language, because a template may be written in any language.
"""

import re
from collections.abc import Collection, Iterable
from pathlib import PurePosixPath
from typing import Final

from babel import Locale
from jinja2 import Environment

from outbox_mail.mail.templates.inspection.analysis import analyze_template
from outbox_mail.mail.templates.known_locales import is_known_locale
from outbox_mail.mail.templates.storage.locale_folders import parse_folder_locale
from outbox_mail.mail.templates.storage.lookup import LocaleLoader, TemplateSearchPath, list_locales
from outbox_mail.mail.templates.storage.sources import AnyPath
from outbox_mail.mail.templates.translation.catalogs import list_catalog_locales
from outbox_mail.mail.templates.translation.locale_filters import resolve_locale

_ENGLISH_WORDS: Final = frozenset(
    """
    about and any are at been before by can comments days dear due expires from has have hello here invoice it items
    new next not now one our paid payment please received regards reminder sent shipped since thank thanks that the
    there this today until when which will with you your yours
    """.split()  # noqa: SIM905 - easier to read than a list
)
"""Words that are common in English emails and rare in other languages. "Is", "of", "we" and "for" are not."""
_MIN_ENGLISH_SHARE: Final = 0.15
"""The share of such words that marks a text as English. A borrowed slogan in another language stays below it."""
_MARKUP: Final = re.compile(r"<style[^<]*|<[^<>]*>|&\w+;", re.IGNORECASE)
_WORD: Final = re.compile(r"[^\W\d_]+")


def find_other_translations(
    folder: AnyPath, folders: TemplateSearchPath, environment: Environment, loader: LocaleLoader, chain: tuple[str, ...]
) -> frozenset[str]:
    """Return the locales of a template's translations, or nothing if one of them is in the message's language."""
    # Folders such as img/ have the form of a locale.
    translations = {locale for locale in list_locales(folder) if is_known_locale(locale)}
    catalog_locales = list_catalog_locales(folders.roots)
    if not translations and not catalog_locales:
        return frozenset()
    try:
        analysis = analyze_template(environment, loader)
    except Exception:  # noqa: BLE001 - a broken included file is reported if it is rendered
        return frozenset()
    if analysis.translated_files:
        translations |= catalog_locales
    if resolve_locale(chain[0]).language in _list_languages(translations):
        return frozenset()
    # A layout or an included file may be translated where the template itself is not.
    if any(parse_folder_locale(PurePosixPath(file).parent.name) in chain for file in analysis.files):
        return frozenset()
    if _mentions_locale(environment, analysis.files.values(), chain):
        return frozenset()
    return frozenset(translations)


def _mentions_locale(environment: Environment, sources: Iterable[str], chain: tuple[str, ...]) -> bool:
    """Return whether a file may choose its own words for the message's locale, as in ``{% if locale == "fr" %}``."""
    strings = (value[1:-1] for source in sources for _, kind, value in environment.lex(source) if kind == "string")
    return any(string in chain for string in strings)


def find_text_locale(
    environment: Environment, sources: Iterable[str], translations: Collection[str], default: Locale
) -> Locale | None:
    """Return the locale of the files that ``translations`` translate, or None if it is not known."""
    if not translations:
        return None
    if _is_english(environment, sources):
        return default if default.language == "en" else Locale("en")
    # English is the default locale unless one is set, so it does not indicate the language of the text.
    if default.language == "en" or default.language in _list_languages(translations):
        return None
    return default


def _list_languages(locales: Iterable[str]) -> set[str]:
    return {resolve_locale(locale).language for locale in locales}


def _is_english(environment: Environment, sources: Iterable[str]) -> bool:
    texts = [value for source in sources for _, kind, value in environment.lex(source) if kind in {"data", "string"}]
    words = _WORD.findall(_MARKUP.sub(" ", " ".join(texts)).lower())
    return sum(word in _ENGLISH_WORDS for word in words) > _MIN_ENGLISH_SHARE * len(words)
