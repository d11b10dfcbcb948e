"""Check the patterns that a template passes to its filters, including those that no sample reaches."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from outbox_mail.mail.templates.inspection.analysis import TemplateAnalysis
from outbox_mail.mail.templates.jinja.allowlist import FilterValueError
from outbox_mail.mail.templates.jinja.date_attributes import DATE_FILTERS
from outbox_mail.mail.templates.translation.locale_filters import LocaleFilters, resolve_locale
from outbox_mail.mail.templates.translation.patterns import extract_fields
from outbox_mail.operations.templates.lint_findings import LintFinding

_ANY_MOMENT: Final = "2026-07-01T09:30:00Z"
"""Whether a pattern is valid does not depend on the value."""


def check_patterns(name: str, analysis: TemplateAnalysis, locale: str) -> Iterator[LintFinding]:
    """Report each literal pattern that its filter refuses, or that is right only on some days."""
    filters = LocaleFilters(resolve_locale(locale)).get_filters()
    for use in analysis.filters:
        if use.pattern is None:
            continue
        try:
            if use.name in DATE_FILTERS:
                filters[use.name](_ANY_MOMENT, use.pattern)
            elif use.name == "money":
                filters[use.name](1, "EUR", format=use.pattern)
            else:
                filters[use.name](1, format=use.pattern)
        except FilterValueError as error:
            problem = str(error.message)
            yield LintFinding(
                name, "template_error", problem, "Fix the template", locale=locale, file=use.file, line=use.line
            )
            continue
        if use.name in DATE_FILTERS and _has_ambiguous_field(use.pattern):
            yield LintFinding(
                name,
                "pattern_ambiguous",
                "without a month, Y is the year that the week belongs to, and D is the day of the year",
                "Write y for the calendar year, and d for the day of the month",
                error=False,
                locale=locale,
                file=use.file,
                line=use.line,
                advisory=True,
            )


def _has_ambiguous_field(pattern: str) -> bool:
    fields = extract_fields(pattern)
    if "M" in fields or "L" in fields:
        return False
    return ("Y" in fields and "w" not in fields) or ("D" in fields and "DDD" not in fields)
