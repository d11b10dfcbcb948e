"""Detect unsafe template HTML: script URLs, and parameters that could break out of an attribute."""

import re
from bisect import bisect_right
from collections.abc import Iterator
from dataclasses import dataclass
from html import unescape
from typing import Final

from jinja2 import Environment

from outbox_mail.mail.templates.html.html_tokenizer import iter_attributes, tokenize_html

# Private-use placeholders for an interpolated value and for a statement, which produces no output.
_VALUE: Final = "\ue000"
_STATEMENT: Final = "\ue001"
_ENDS: Final = {"variable_begin": "variable_end", "block_begin": "block_end", "comment_begin": "comment_end"}
_LINKS: Final = frozenset({"href", "xlink:href", "action", "formaction"})
_RESOURCE_ATTRIBUTES: Final = frozenset({"src", "background"})
_SCRIPT_SCHEMES: Final = ("javascript:", "vbscript:")
_INVISIBLE: Final = re.compile(r"[\x00-\x20\x7f-\x9f\ue001]+")


@dataclass(frozen=True, slots=True)
class UnsafeAttribute:
    """An HTML attribute in a template that has a forbidden URL scheme or an unquoted template expression."""

    file: str
    line: int
    name: str
    scheme: str | None = None
    """The forbidden URL scheme, or None if the problem is an unquoted interpolated value."""


@dataclass(frozen=True, slots=True)
class DynamicLink:
    """A link attribute whose URL starts with a template expression, such as ``href="{{ url }}"``."""

    line: int
    name: str
    expression: str
    """The Jinja2 source of the interpolated expression."""


def find_unsafe_attributes(environment: Environment, file: str, source: str) -> Iterator[UnsafeAttribute | DynamicLink]:
    """Scan an HTML template, and yield its unsafe attributes and any links whose URL starts with an expression.

    All conditional branches of the template are checked.
    """
    html, starts, lines, expressions = _replace_jinja_with_placeholders(environment, source)
    for tag in tokenize_html(html):
        if tag.kind.startswith("#"):
            continue
        for raw_name, start, end in iter_attributes(html, tag):
            name, value = raw_name.strip(_STATEMENT), html[start:end]
            token = bisect_right(starts, start) - 1
            line = lines[token] + html.count("\n", starts[token], start)
            if _VALUE in value and html[start - 1] not in "\"'":
                yield UnsafeAttribute(file, line, name)
            # Email clients ignore invisible characters in the scheme.
            url = _INVISIBLE.sub("", unescape(value)).lower()
            if url.startswith(_get_forbidden_schemes(name)):
                yield UnsafeAttribute(file, line, name, url.partition(":")[0])
            elif name in _LINKS and url.startswith(_VALUE):
                yield DynamicLink(line, name, expressions[html.index(_VALUE, start)])


def _get_forbidden_schemes(attribute: str) -> tuple[str, ...]:
    if attribute in _LINKS:
        return (*_SCRIPT_SCHEMES, "data:")
    if attribute in _RESOURCE_ATTRIBUTES:
        return _SCRIPT_SCHEMES
    return ()


def _replace_jinja_with_placeholders(
    environment: Environment, source: str
) -> tuple[str, list[int], list[int], dict[int, str]]:
    """Reduce a template to plain HTML by replacing each Jinja2 tag or expression with a placeholder character.

    Returns the resulting HTML, each token's offset, each token's line number, and the expressions by offset.
    """
    output: list[str] = []
    starts: list[int] = []
    lines: list[int] = []
    expressions: dict[int, str] = {}
    length, until = 0, ""
    for line, kind, text in environment.lex(environment.preprocess(source)):
        if until:
            if kind == until:
                until = ""
            elif until == "variable_end":
                expressions[starts[-1]] = expressions.get(starts[-1], "") + text
            continue
        until = _ENDS.get(kind, "")
        if kind == "variable_begin":
            piece = _VALUE
        elif kind == "data":
            piece = text
        else:
            piece = _STATEMENT
        starts.append(length)
        lines.append(line)
        output.append(piece)
        length += len(piece)
    return "".join(output), starts, lines, expressions
