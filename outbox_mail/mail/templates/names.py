"""Validate template names, included file names and locales, all of which can come from untrusted rows."""

import re
from functools import lru_cache
from typing import Final

from outbox_mail.constants import PRERENDERED_NAMES

PRERENDERED: Final = PRERENDERED_NAMES[0]
"""The reserved template name for emails composed by the producer. Their content is treated as a secret."""
PRERENDERED_READABLE: Final = PRERENDERED_NAMES[1]
"""The reserved template name for emails composed by a producer that declares that they hold no secrets."""
PLAIN: Final = "outbox_mail/plain"
"""The reserved template name for emails enqueued with a subject and body."""
RESERVED_NAMES: Final = (PLAIN, *PRERENDERED_NAMES)
"""The template names of emails whose row holds their content."""
MAX_LENGTH: Final = 200
_MAX_DEPTH: Final = 6

_TEMPLATE: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]*(?:/[A-Za-z0-9][A-Za-z0-9_.-]*)*")
_FILE: Final = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]*(?:/[A-Za-z0-9_][A-Za-z0-9_.-]*)*")
_INCLUDED: Final = frozenset(
    "html htm xhtml xml svg css txt text md mjml inc tpl tmpl j2 jinja jinja2 liquid mustache hbs json ics".split()  # noqa: SIM905 - one line
)
IN_HTML: Final = "!html"
"""The suffix that marks a file as included from HTML, so that Jinja2 escapes it. No real file name can have it."""
_IMAGE: Final = re.compile(r"[\w(][\w (),.&+@'~-]*(?:/[\w(][\w (),.&+@'~-]*)*")
# Also accepts POSIX suffixes: tr_TR.UTF-8, sr_RS@latin.
_LOCALE: Final = re.compile(r"([A-Za-z]{2,8}(?:[-_][A-Za-z0-9]{1,8})*)(?:\.[A-Za-z0-9-]+)?(?:@([A-Za-z]+))?")
_SCRIPTS: Final = {"latin": "Latn", "cyrillic": "Cyrl"}
_LOCALE_LENGTH: Final = 35


def is_template_name(name: object) -> bool:
    """Return whether this is a valid template name, such as ``ORDER_CONFIRMED`` or ``shop/ORDER_CONFIRMED``.

    No segment may start with a dot, which excludes ``..``, or with an underscore, which marks layout folders.
    """
    return isinstance(name, str) and _is_safe_relative_path(name, _TEMPLATE)


def is_valid_include_path(name: object) -> bool:
    """Return whether the name is a safe relative file path that cannot lead outside the template folders."""
    return isinstance(name, str) and _is_safe_relative_path(name, _FILE)


def is_html_filename(name: str | None) -> bool:
    """Return whether a file with this name is treated as HTML, which means that Jinja2 escapes its variables."""
    return name is not None and name.endswith((".html", ".htm", ".xml", IN_HTML))


def resolve_include_name(name: str, including: str) -> str:
    """Return the name under which Jinja2 should load an included file.

    A non-HTML file that is included from an HTML file gets a suffix that turns on HTML escaping.
    """
    if is_html_filename(including) and not is_html_filename(name):
        return name + IN_HTML
    return name


def has_includable_extension(name: str) -> bool:
    """Return whether templates may include a file with this extension.

    The restriction prevents a template from copying private keys or settings files into an email.
    """
    file = name.rpartition("/")[2]
    return "." not in file or file.rpartition(".")[2].lower() in _INCLUDED


def is_valid_image_path(name: object) -> bool:
    """Return whether the name is a safe relative image path. Unicode letters, spaces and parentheses are allowed."""
    return isinstance(name, str) and _is_safe_relative_path(name, _IMAGE)


def _is_safe_relative_path(name: str, pattern: re.Pattern[str]) -> bool:
    return (
        len(name) <= MAX_LENGTH
        and name.count("/") < _MAX_DEPTH
        and ".." not in name
        and pattern.fullmatch(name) is not None
    )


@lru_cache(maxsize=1024)
def build_locale_chain(locale: str | None) -> tuple[str, ...]:
    """Return the locale folder names to search, from the most specific to the least specific.

    For example, both ``tr_tr`` and ``tr_TR.UTF-8`` give ``("tr-TR", "tr")``. Case follows BCP 47 (RFC 5646, 2.1.1).
    An invalid locale gives an empty tuple, because sending in the default language is better than failing.
    """
    if not isinstance(locale, str) or len(locale) > _LOCALE_LENGTH:
        return ()
    found = _LOCALE.fullmatch(locale)
    if found is None:
        return ()
    tag, modifier = found.groups()
    language, *rest = re.split("[-_]", tag)
    if modifier in _SCRIPTS:
        rest.insert(0, _SCRIPTS[modifier])
    parts = [language.lower(), *(_normalize_subtag(part) for part in rest[:3])]
    return tuple("-".join(parts[:length]) for length in range(len(parts), 0, -1))


def _normalize_subtag(subtag: str) -> str:
    if len(subtag) == 4 and subtag.isalpha():
        return subtag.title()  # A script, such as Latn.
    if len(subtag) == 2:
        return subtag.upper()  # A region, such as TR.
    return subtag.lower()
