"""Check the patterns that a template passes to its filters, including those that no sample reaches."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

from outbox_mail.mail.templates.inspection.analysis import TemplateAnalysis
from outbox_mail.mail.templates.jinja.allowlist import FilterValueError
from outbox_mail.mail.templates.jinja.date_attributes import DATE_FILTERS
from outbox_mail.mail.templates.translation.locale_filters import LocaleFilters, resolve_locale
from outbox_mail.mail.templates.translation.patterns import extract_fields
from outbox_mail.operations.templates.lint_findings import LintFinding

_ANY_MOMENT: Final = "2025-12-30T09:30:00Z"
"""Whether a pattern is valid does not depend on the value. On this day, Y differs from y, and D from d."""
_STYLE_ELSEWHERE: Final = re.compile(r"LL?|[cFgGsu]|(?:d )?M(?: d| Y)")
"""Valid CLDR patterns that are whole dates or month names in Day.js, Django or .NET."""


def check_patterns(name: str, analysis: TemplateAnalysis, locale: str) -> Iterator[LintFinding]:
    """Report each literal pattern that its filter refuses, and warn about one that other libraries read differently."""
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
        if use.name in DATE_FILTERS and _is_ambiguous(use.pattern):
            printed = filters[use.name](_ANY_MOMENT, use.pattern)
            yield LintFinding(
                name,
                "pattern_ambiguous",
                f"the pattern {use.pattern!r} prints 30 December 2025 as {printed!r}",
                'Unless that is intended, write "long", or a pattern such as "d MMM y"',
                error=False,
                locale=locale,
                file=use.file,
                line=use.line,
                advisory=True,
            )


def _is_ambiguous(pattern: str) -> bool:
    if _STYLE_ELSEWHERE.fullmatch(pattern):
        return True
    fields = extract_fields(pattern)
    if "M" in fields or "L" in fields:
        return False
    return ("Y" in fields and "w" not in fields) or ("D" in fields and "DDD" not in fields)
