"""What a template's own HTML gives away: links that run code, and parameters that could end their attribute."""

from __future__ import annotations

import re
from bisect import bisect_right
from collections.abc import Iterator
from dataclasses import dataclass
from html import unescape
from typing import Final

from jinja2 import Environment

from outbox_mail.mail.templates.html_tokenizer import attributes, pieces

# Stand-ins from Unicode's private use area: for a value that is put in, and for a statement, which writes nothing.
_VALUE: Final = "\ue000"
_STATEMENT: Final = "\ue001"
_ENDS: Final = {"variable_begin": "variable_end", "block_begin": "block_end", "comment_begin": "comment_end"}
_LINKS: Final = frozenset({"href", "xlink:href", "action", "formaction"})
_LOADED: Final = frozenset({"src", "background"})
_RUN: Final = ("javascript:", "vbscript:")
_UNSEEN: Final = re.compile(r"[\x00-\x20\x7f-\x9f\ue001]+")


@dataclass(frozen=True, slots=True)
class Unsafe:
    """An attribute in a template's file."""

    file: str
    line: int
    name: str
    scheme: str | None = None
    """What its address begins with, and must not; None: a value is put in without quotes around it."""


@dataclass(frozen=True, slots=True)
class Link:
    """An attribute whose address begins with what a template puts in."""

    line: int
    name: str
    expression: str
    """As Jinja2 reads it."""


def unsafe_attributes(environment: Environment, file: str, source: str) -> Iterator[Unsafe | Link]:
    """Each such attribute of an HTML file, whatever condition it stands under."""
    html, starts, lines, expressions = _skeleton(environment, source)
    for tag in pieces(html):
        if tag.kind.startswith("#"):
            continue
        for shown, start, end in attributes(html, tag):
            name, value = shown.strip(_STATEMENT), html[start:end]
            token = bisect_right(starts, start) - 1
            line = lines[token] + html.count("\n", starts[token], start)
            if _VALUE in value and html[start - 1] not in "\"'":
                yield Unsafe(file, line, name)
            # Programs that show mail pass over what nobody sees in the scheme.
            address = _UNSEEN.sub("", unescape(value)).lower()
            forbidden = (*_RUN, "data:") if name in _LINKS else _RUN if name in _LOADED else ()
            if address.startswith(forbidden):
                yield Unsafe(file, line, name, address.partition(":")[0])
            elif name in _LINKS and address.startswith(_VALUE):
                yield Link(line, name, expressions[html.index(_VALUE, start)])


def _skeleton(environment: Environment, source: str) -> tuple[str, list[int], list[int], dict[int, str]]:
    """The file with a stand-in for each thing that Jinja2 does; where each piece begins in it, and in which line.

    Then what each value is made of, by where it stands.
    """
    made: list[str] = []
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
        piece = _VALUE if kind == "variable_begin" else text if kind == "data" else _STATEMENT
        starts.append(length)
        lines.append(line)
        made.append(piece)
        length += len(piece)
    return "".join(made), starts, lines, expressions
