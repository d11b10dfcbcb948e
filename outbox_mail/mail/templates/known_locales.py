"""Look up locales in Babel's data."""

from contextlib import suppress

from babel import Locale, UnknownLocaleError

from outbox_mail.mail.templates.names import build_locale_chain


def is_known_locale(locale: str) -> bool:
    """Return whether Babel has formatting data for the locale's language."""
    return find_cldr_locale(locale) is not None


def find_cldr_locale(locale: str | None) -> Locale | None:
    """Return the most specific of Babel's locales that matches a language tag, or None."""
    for tag in build_locale_chain(locale):
        with suppress(UnknownLocaleError, ValueError):
            return Locale.parse(tag, sep="-")
    return None
