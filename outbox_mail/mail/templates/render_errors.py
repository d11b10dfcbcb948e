"""From whatever a template raised to an error that says which template, file, line and name, and never a value."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from jinja2.exceptions import (
    SecurityError,
    TemplateNotFound,
    TemplateRuntimeError,
    TemplateSyntaxError,
    UndefinedError,
)

from outbox_mail.errors import ErrorClass, TemplateError
from outbox_mail.mail.templates.allowlist import MissingError, UnfitError
from outbox_mail.mail.templates.lookup import OtherFileError, TooComplexError, UnreadableFileError
from outbox_mail.mail.templates.render_limits import LimitError

_QUOTED: Final = re.compile(r"'([^']*)'")
_CURLY_QUOTE: Final = re.compile(r"unexpected char '[\u2018-\u201f\u00ab\u00bb]'")
_ATTRIBUTE: Final = re.compile(r"access to attribute '([^']*)'")


def explain(error: Exception, template: str, sources: Mapping[str, str]) -> TemplateError:
    """The ``TemplateError`` for ``error``; ``sources`` are the texts of the files by their shown names.

    Permanent, but for a file that templates may not include: its mail waits for the mend.

    Names that are not in the template's text were computed from parameters, so they are left out; so are the messages
    of Python's own exceptions, which may quote a value.
    """
    file, line = _place(error)
    source = sources.get(file or "", "")
    where = f"template {template!r}"
    if file is not None:
        where += f", {file}"
    if line is not None:
        where += f" line {line}"
    if isinstance(error, UndefinedError):
        name = error.name if isinstance(error, MissingError) else None
        shown = _as_written(name, source, line) if isinstance(name, str) and name else None
        missing = f"{shown!r} is missing" if shown else "a value that is looked up is missing"
        return TemplateError(
            "parameter_missing",
            f"{where}: {missing}. Pass it in parameters, or give it a default in the template",
        )
    if isinstance(error, OtherFileError):
        known = f"{error.name!r}" if error.name in source else "that it includes"
        return TemplateError(
            "template_unreadable",
            f"{where}: the file {known} is no template's. Give it the ending of one, such as .html, in both places",
            error_class=ErrorClass.UNAVAILABLE,
        )
    if isinstance(error, UnfitError) and not _is_written(error.given, source):
        return TemplateError(
            "parameter_invalid",
            f"{where}: {error.message}. Have the application pass such a value; if template.toml declares its type, "
            "enqueue can refuse others",
        )
    problem = _problem(error, source)
    return TemplateError(_code(error), f"{where}: {problem}. {mend(problem)} and requeue the message")


def mend(problem: str) -> str:
    """What its author does about a broken file of a template."""
    if "not UTF-8" in problem:
        return "Save it as UTF-8"
    # Word processors and chats write them.
    return "Write straight quotes" if _CURLY_QUOTE.search(problem) else "Mend the template"


def _code(error: Exception) -> str:
    if isinstance(error, (LimitError, RecursionError)):
        return "template_limit"
    return "template_forbidden" if isinstance(error, SecurityError) else "template_error"


def _problem(error: Exception, source: str) -> str:
    problem = f"a value does not fit what is done with it ({type(error).__name__})"
    if isinstance(error, RecursionError):
        problem = "it is nested too deeply, or includes itself"
    elif isinstance(error, TemplateNotFound):
        known = isinstance(error.name, str) and error.name in source
        problem = f"the file {error.name!r} is not there" if known else "a file that it includes is not there"
    elif isinstance(error, SecurityError):
        match = _ATTRIBUTE.search(str(error))
        what = f"the attribute {match[1]!r}" if match and match[1] in source else "something that it uses"
        problem = f"{what} is not open to templates"
    elif isinstance(error, (LimitError, TemplateSyntaxError, UnreadableFileError)) or (
        isinstance(error, TemplateRuntimeError) and all(part in source for part in _QUOTED.findall(str(error)))
    ):
        problem = str(error.message).rstrip(".")
    return problem


def _place(error: Exception) -> tuple[str | None, int | None]:
    if isinstance(error, TemplateSyntaxError):
        # Where a mark has no end, Jinja2 3.1 passes the file as the name.
        return error.filename or error.name, error.lineno
    if isinstance(error, (TooComplexError, UnreadableFileError)):
        return error.file, None
    file = line = None
    trace = error.__traceback__
    while trace is not None:
        template = trace.tb_frame.f_globals.get("__jinja_template__")
        if template is not None:
            file, line = template.filename, template.get_corresponding_lineno(trace.tb_lineno)
        trace = trace.tb_next
    return file, line


def _is_written(given: object, source: str) -> bool:
    """Whether the template's text has it. All else was made from parameters."""
    text = str(given)
    return any(each in source for each in ((f"'{text}'", f'"{text}"') if isinstance(given, str) else (text,)))


def _as_written(name: str, source: str, line: int | None) -> str | None:
    """``order.total`` for ``total``, as the line has it; None when the template's text does not have the name."""
    word = re.compile(rf"(?:\b[A-Za-z_][\w.]{{0,60}}\.)?\b{re.escape(name)}\b")
    lines = source.splitlines()
    if line is not None and line <= len(lines) and (match := word.search(lines[line - 1])):
        return match[0]
    # An expression over several lines is reported by its first.
    return name if word.search(source) else None
