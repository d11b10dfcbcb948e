"""Match the names of locale folders to locales, so that ``pt-BR``, ``pt_BR`` and ``pt-br`` mean the same."""

import re
from functools import lru_cache
from typing import Final

from outbox_mail.mail.templates.known_locales import is_known_locale
from outbox_mail.mail.templates.names import build_locale_chain
from outbox_mail.mail.templates.storage.file_cache import FileChangeTracker
from outbox_mail.mail.templates.storage.sources import AnyPath

# This is stricter than the syntax of a message's locale, so that de.bak, no_auth and IT do not become translations.
_OTHER_SPELLING: Final = re.compile(
    r"""(?-i: [a-z]{2,3} )                                    # language, in lowercase
    (?: [-_] (?:arab|cyrl|hans|hant|latn) )?                  # script
    (?: [-_] (?:[a-z]{2}|\d{3}) (?: [-_] [a-z\d]{5,8} )? )?   # region and variant
    (?: \.utf-?8 )? (?: @latin | @cyrillic )?""",
    re.VERBOSE | re.IGNORECASE,
)


@lru_cache(maxsize=1024)
def parse_folder_locale(name: str) -> str:
    """Return the locale of a folder in its standard spelling, or an empty string if the name is not a locale."""
    chain = build_locale_chain(name)
    if chain and (chain[0] == name or (_OTHER_SPELLING.fullmatch(name) and is_known_locale(name))):
        return chain[0]
    return ""


def find_locale_folder(parent: AnyPath, locale: str, watch: FileChangeTracker) -> str:
    """Return the name of the one subfolder that serves a locale, or the locale itself if there is none.

    The standard spelling wins, and then the first name in sorted order.
    """
    names = watch.list_folder(parent)
    if locale in names:
        return locale
    return next((name for name in names if parse_folder_locale(name) == locale), locale)
