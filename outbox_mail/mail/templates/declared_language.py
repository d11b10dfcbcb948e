"""Choose the locale of plurals, month names and durations for a template whose manifest has ``language``."""

from __future__ import annotations

from collections.abc import Mapping

from babel import Locale
from jinja2 import Environment

from outbox_mail.mail.templates.catalogs import LocaleCatalogs
from outbox_mail.mail.templates.gettext_functions import find_message_keys
from outbox_mail.mail.templates.locale_filters import resolve_locale
from outbox_mail.mail.templates.lookup import UnreadableFileError


def choose_text_locale(
    language: str, name: str, sources: Mapping[str, str], environment: Environment, catalogs: LocaleCatalogs
) -> Locale:
    """Return the message's locale if the subject or body in ``sources`` is translated, and otherwise ``language``."""
    declared = resolve_locale(language)
    requested = resolve_locale(catalogs.locale)
    # Text in "en" is also text in "en-GB", whose readers expect the day before the month.
    is_same_language = str(requested) in {str(declared), f"{declared}_{requested.territory}"}
    if is_same_language or _is_translated(name, sources, environment, catalogs):
        return requested
    return declared


def _is_translated(name: str, sources: Mapping[str, str], environment: Environment, catalogs: LocaleCatalogs) -> bool:
    if any(file.rpartition("/")[0] != name for file in sources):
        return True
    keys = (key for source in sources.values() for key in find_message_keys(environment, environment.parse(source)))
    try:
        return any(catalogs.find_translation(key, None) for key in keys)
    except UnreadableFileError:
        return False  # Rendering reports the broken catalogue.
