"""Check the patterns that a template passes to its filters, including those that no sample reaches."""

from collections.abc import Iterator
from typing import Final

from outbox_mail.mail.templates.inspection.analysis import TemplateAnalysis
from outbox_mail.mail.templates.jinja.allowlist import FilterValueError
from outbox_mail.mail.templates.jinja.date_attributes import DATE_FILTERS
from outbox_mail.mail.templates.translation.locale_filters import LocaleFilters, resolve_locale
from outbox_mail.mail.templates.translation.patterns import find_date_pattern_advice, is_ambiguous_number_pattern
from outbox_mail.operations.templates.lint_findings import LintFinding

_ANY_MOMENT: Final = "2025-12-30T14:30:00Z"
"""Whether a pattern is valid does not depend on the value. At this time, Y differs from y, D from d, and H from h."""
_ANY_NUMBER: Final = 1234
_NUMBER_ADVICE: Final = 'Unless that is intended, write a CLDR pattern such as "#,##0"'


def check_patterns(name: str, analysis: TemplateAnalysis, locale: str) -> Iterator[LintFinding]:
    """Report each literal pattern that its filter refuses, and warn about one that is probably a mistake."""
    filters = LocaleFilters(resolve_locale(locale)).get_filters()
    for use in analysis.filters:
        if use.pattern is None:
            continue
        try:
            if use.name in DATE_FILTERS:
                printed = filters[use.name](_ANY_MOMENT, use.pattern)
            elif use.name == "money":
                printed = filters[use.name](_ANY_NUMBER, "EUR", format=use.pattern)
            else:
                printed = filters[use.name](_ANY_NUMBER, format=use.pattern)
        except FilterValueError as error:
            problem = str(error.message)
            yield LintFinding(
                name, "template_error", problem, "Fix the template", locale=locale, file=use.file, line=use.line
            )
            continue
        if use.name in DATE_FILTERS:
            value, advice = "30 December 2025 at 14:30", find_date_pattern_advice(use.pattern)
        else:
            value, advice = str(_ANY_NUMBER), _NUMBER_ADVICE if is_ambiguous_number_pattern(use.pattern) else None
        if advice is not None:
            yield LintFinding(
                name,
                "pattern_ambiguous",
                f"the pattern {use.pattern!r} prints {value} as {printed!r}",
                advice,
                error=False,
                locale=locale,
                file=use.file,
                line=use.line,
                advisory=True,
            )
