"""Find the templates whose words or times may be wrong because they leave a language or a time zone to its default."""

import re
from collections.abc import Iterator
from typing import Final

from outbox_mail.mail.templates.inspection.analysis import FilterUse, TemplateAnalysis
from outbox_mail.mail.templates.jinja.date_attributes import DATE_FILTERS
from outbox_mail.mail.templates.manifest import FILE_NAME, Manifest
from outbox_mail.mail.templates.storage.locale_folders import parse_folder_locale
from outbox_mail.mail.templates.translation.locale_filters import build_lookup_order
from outbox_mail.operations.templates.lint_findings import LintFinding

_FIGURES_ONLY: Final = re.compile(r"(?:[yYdDHhms\W]|MM?(?!M))+")
"""Matches a date pattern without names, such as ``dd.MM.y HH:mm``."""
_UTC: Final = re.compile(r"""(?<!timezone=["'])\bUTC\b""")


def check_language(name: str, manifest: Manifest, analysis: TemplateAnalysis, locale: str) -> Iterator[LintFinding]:
    """Ask for ``language`` if a filter may print words in a file that is not in a locale folder."""
    if manifest.language is not None:
        return
    untranslated = (use for use in analysis.filters if not _is_in_locale_folder(name, use.file, locale))
    if not analysis.is_complete or any(map(_prints_words, untranslated)):
        yield LintFinding(
            name,
            "language_missing",
            "the template states no language, so plurals, month names and durations in its untranslated text follow "
            "the default locale",
            f'State the language of that text at the top of {FILE_NAME}, as in language = "en". If one file '
            "has text in several languages, also pass locale=locale to its filters",
            error=False,
            file=f"{name}/{FILE_NAME}",
            advisory=True,
        )


def _prints_words(use: FilterUse) -> bool:
    if use.has_literal_locale:
        return False
    if use.name in DATE_FILTERS:
        is_short_date = use.pattern == "short" and use.name != "time"
        return not is_short_date and not _FIGURES_ONLY.fullmatch(use.pattern or "")
    return use.name in {"duration", "plural"} or (use.name == "money" and "format_type" in use.keywords)


def _is_in_locale_folder(name: str, file: str, locale: str) -> bool:
    folder = file.rpartition("/")[0]
    return folder != name and parse_folder_locale(folder.rpartition("/")[2]) in build_lookup_order(locale)


def check_time_zones(name: str, analysis: TemplateAnalysis, locale: str) -> Iterator[LintFinding]:
    """Ask for ``timezone`` in each date or time filter of a file that contains "UTC"."""
    files = {file for file, source in analysis.files.items() if _UTC.search(source)}
    for use in analysis.filters:
        has_zone = "timezone" in use.keywords or use.positional_count > 1
        if use.file in files and use.name in DATE_FILTERS and not has_zone:
            yield LintFinding(
                name,
                "timezone_missing",
                f'the file contains "UTC", but the {use.name} filter has no time zone and may print a local time',
                f'Write {use.name}(timezone="UTC"), or {use.name}(timezone=none) for the default zone',
                error=False,
                locale=locale,
                file=use.file,
                line=use.line,
                advisory=True,
            )
