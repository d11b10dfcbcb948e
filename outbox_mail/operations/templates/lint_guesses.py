"""Find the templates that leave their language or a time zone to be guessed."""

import re
from collections.abc import Iterator
from typing import Final

from outbox_mail.mail.templates.inspection.analysis import FilterUse, TemplateAnalysis
from outbox_mail.mail.templates.jinja.date_attributes import DATE_FILTERS
from outbox_mail.mail.templates.manifest import FILE_NAME, Manifest
from outbox_mail.operations.templates.lint_findings import LintFinding

_WORD_FILTERS: Final = DATE_FILTERS | {"duration", "plural"}
_UTC: Final = re.compile(r"\bUTC\b")


def check_language(name: str, manifest: Manifest, untranslated: TemplateAnalysis) -> Iterator[LintFinding]:
    """Ask for ``language`` if a filter prints words in the template's untranslated text."""
    if manifest.language is None and any(map(_prints_words, untranslated.filters)):
        yield LintFinding(
            name,
            "language_missing",
            "the language of plurals, month names and durations is guessed for readers who have no translation",
            f'State the language of the untranslated text at the top of {FILE_NAME}, as in language = "en"',
            error=False,
            file=f"{name}/{FILE_NAME}",
            advisory=True,
        )


def _prints_words(use: FilterUse) -> bool:
    names_currency = use.name == "money" and "format_type" in use.keywords
    return (use.name in _WORD_FILTERS or names_currency) and "locale" not in use.keywords


def check_time_zones(name: str, analysis: TemplateAnalysis, locale: str) -> Iterator[LintFinding]:
    """Ask for ``timezone`` in each date or time filter of a file that contains "UTC"."""
    files = {file for file, source in analysis.files.items() if _UTC.search(source)}
    for use in analysis.filters:
        has_zone = "timezone" in use.keywords or use.positional_count > 1
        if use.file in files and use.name in DATE_FILTERS and not has_zone:
            yield LintFinding(
                name,
                "timezone_missing",
                f'the file contains "UTC", but the {use.name} filter has no time zone and may print another',
                f'Write {use.name}(timezone="UTC"), or {use.name}(timezone=none) for the default zone',
                error=False,
                locale=locale,
                file=use.file,
                line=use.line,
                advisory=True,
            )
