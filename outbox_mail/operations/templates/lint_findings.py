"""The problems that the template linter reports."""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from outbox_mail.errors import ComposeError, TemplateError
from outbox_mail.mail.templates.manifest import FILE_NAME

# Matches the location prefix of template errors, which findings report in separate fields.
_ERROR_LOCATION: Final = re.compile(r"template '[^']*'(?:, (?P<file>[^\s:]+)(?: line (?P<line>\d+))?)?: ")


@dataclass(frozen=True, slots=True)
class LintFinding:
    """A problem in a template. ``error`` is true if the email would fail or mislead its recipient."""

    template: str
    code: str
    problem: str
    advice: str
    error: bool = True
    locale: str = ""
    """The locale in which the problem occurs, or an empty string if it affects the default locale or all locales."""
    sample: str = ""
    file: str = ""
    line: int | None = None
    advisory: bool = False
    """Whether this warning passes even a strict check, so that upgrading does not fail an application's CI."""


def convert_error_to_finding(
    template: str, error: TemplateError | ComposeError, *, locale: str = "", sample: str = "", file: str = ""
) -> LintFinding:
    """Split an error's message into the location, the problem and the advice."""
    message, _, advice = error.message_without_requeue_hint.rpartition(". ")
    problem = message or advice
    line = None
    location = _ERROR_LOCATION.match(message)
    if location:
        problem = message[location.end() :]
        file = file or location["file"] or ""
        if location["line"]:
            line = int(location["line"])
    if not file and problem.startswith("parameters."):
        file = FILE_NAME
    if file == FILE_NAME:
        file = f"{template}/{FILE_NAME}"
    return LintFinding(template, error.code, problem, advice, locale=locale, sample=sample, file=file, line=line)


def make_manifest_finding(template: str, code: str, problem: str, advice: str, *, error: bool = False) -> LintFinding:
    """Return a finding that is located in the template's manifest."""
    return LintFinding(template, code, problem, advice, error, file=f"{template}/{FILE_NAME}")


def deduplicate_findings(findings: Iterable[LintFinding]) -> list[LintFinding]:
    """Remove duplicate findings that different samples or locales produce at the same location."""
    unique: dict[tuple[object, ...], LintFinding] = {}
    for finding in findings:
        location = (finding.file, finding.line) if finding.line else (finding.locale, finding.file)
        # Ignore the code: static analysis and rendering report a missing file under different codes.
        unique.setdefault((finding.problem, location), finding)
    return sorted(unique.values(), key=lambda finding: not finding.error)
