"""Legacy: find the dates and times that a template labels as UTC, as in ``{{ starts | time }} UTC``.

The filters print a Django project's UTC datetimes in its current time zone, which would make such a label false.

This guess is frozen: keep its results, and add no cases. A filter's ``timezone`` argument bypasses it.
"""

import html
import re
from collections.abc import Iterator
from itertools import pairwise
from typing import Final

from jinja2 import Environment, nodes

from outbox_mail.mail.templates.jinja.allowlist import is_hook_filter
from outbox_mail.mail.templates.jinja.date_attributes import DATE_FILTERS
from outbox_mail.mail.templates.jinja.gettext_functions import GETTEXT_FUNCTIONS

_GAP: Final = r"(?:[ \xa0]|&nbsp;|</?(?:b|i|em|span|strong)>)*"
# A wrapped line continues in lower case, whereas "Offset" on a new line starts another sentence.
_OFFSET_WORD: Final = rf"{_GAP}(?:(?i:offset)|\r?\n[ \t]*offset)\b(?!:? ?\+?0+(?::00)?(?![\d:.]))"
# "UTC+3", "UTC -5" and "UTC offset", unless that is a literal zero, name other zones.
_LABEL: Final = re.compile(rf"{_GAP}\(?UTC\b(?![-+\u2212]| [-+\u2212] ?\d| \+|{_OFFSET_WORD})")
# In "UTC{{ offset }}" and "(UTC: {{ other_time }})", the word belongs to the expression that follows it.
_PREFIX: Final = re.compile(rf"{_GAP}(?:UTC|\(UTC:?{_GAP})")
_OPEN_PARENTHESIS: Final = re.compile(rf"{_GAP}\(UTC(?![,;])[^)]*")
_RANGE_SEPARATOR: Final = re.compile(rf"{_GAP}(?:[-\u2013\u2014]|&ndash;|to|and|until){_GAP}")
_ANY_TEXT: Final = "\0"
"""Stands for the output of an expression that may print an offset."""
_OFFSET: Final = re.compile(
    r"(?:[ \t\xa0\u2009\u202f]|<(?:b|i|em|span|strong|small|sup)\b[^<>]*>)*"
    rf"(?:[+\xb1{_ANY_TEXT}]|[-\u2010-\u2013\u2212](?:[\d{_ANY_TEXT}]|\Z))"
)
_LOOKAHEAD_PARTS: Final = 4
_LOOKAHEAD_CHARS: Final = 1000


def mark_filters_labelled_utc(environment: Environment, tree: nodes.Template) -> None:
    """Pass ``is_labelled_utc`` to each date filter in a file whose value the file labels as UTC.

    All uses of the value are marked, so that its date agrees with its time.
    """
    values = [value for parts, after in _find_outputs(tree) for value in _find_labelled_values(parts, after)]
    if not values:
        return
    for node in list(tree.find_all(nodes.Filter)):
        is_custom = is_hook_filter(environment, node.name)
        if _uses_default_zone(node) and not is_custom and node.node in values:
            keyword = nodes.Keyword("is_labelled_utc", nodes.Const(True), lineno=node.lineno)
            node.kwargs.append(keyword)  # type: ignore[arg-type]  # Jinja2 annotates the keywords as pairs.


def _find_outputs(parent: nodes.Node) -> Iterator[tuple[list[nodes.Expr], list[nodes.Expr]]]:
    """Yield the parts of each output, and the first parts of an ``if`` block that directly follows it."""
    for field, _ in parent.iter_fields():
        for node, following in pairwise([*parent.iter_child_nodes(only=(field,)), None]):
            if isinstance(node, nodes.Output):
                conditional = following.find(nodes.Output) if isinstance(following, nodes.If) else None
                yield node.nodes, conditional.nodes if conditional else []
            elif isinstance(node, nodes.Stmt):
                yield from _find_outputs(node)


def _find_labelled_values(parts: list[nodes.Expr], after: list[nodes.Expr]) -> Iterator[nodes.Expr | None]:
    """Yield each value that is printed before a label, including the start of a range."""
    is_labelled = False
    following: nodes.Expr | None = None
    for part in reversed(parts):
        if isinstance(part, nodes.TemplateData):
            is_prefix = following is not None and _introduces_expression(part.data, following)
            starts_label = (
                _LABEL.match(part.data) is not None and not is_prefix and not _precedes_offset(part.data, after)
            )
            is_labelled = starts_label or (is_labelled and _RANGE_SEPARATOR.fullmatch(part.data) is not None)
        elif is_labelled and isinstance(part, nodes.Filter) and _uses_default_zone(part):
            yield part.node
        else:
            is_labelled = False
        following = part
        after = [part, *after[:_LOOKAHEAD_PARTS]]


def _precedes_offset(text: str, after: list[nodes.Expr]) -> bool:
    """Return whether what is printed after the "UTC" in ``text`` may be an offset."""
    rest = text.partition("UTC")[2] + "".join(map(_predict_text, after))
    return _OFFSET.match(html.unescape(rest[:_LOOKAHEAD_CHARS])) is not None


def _predict_text(part: nodes.Expr) -> str:
    """Return a part's literal text, a word if it prints a date or a message, or else ``_ANY_TEXT``."""
    match part:
        case nodes.TemplateData():
            return part.data
        case nodes.Const():
            return str(part.value)
        case nodes.Call(node=nodes.Name(name=name)) if name in GETTEXT_FUNCTIONS:
            return "message"
        case nodes.Filter() if part.name in DATE_FILTERS:
            patterns = part.args[:1] + [keyword.value for keyword in part.kwargs if keyword.key == "format"]
            if not any(_predict_text(pattern).startswith(("Z", "X", "x", _ANY_TEXT)) for pattern in patterns):
                return "date"
    return _ANY_TEXT


def _introduces_expression(text: str, expression: nodes.Expr) -> bool:
    """Return whether the "UTC" in ``text`` describes the expression after it rather than the value before it."""
    prints_utc = isinstance(expression, nodes.Filter) and _get_timezone_argument(expression) == nodes.Const("UTC")
    return bool(_PREFIX.fullmatch(text) or (prints_utc and _OPEN_PARENTHESIS.fullmatch(text)))


def _uses_default_zone(node: nodes.Filter) -> bool:
    return node.name in DATE_FILTERS and _get_timezone_argument(node) is None


def _get_timezone_argument(node: nodes.Filter) -> nodes.Expr | None:
    if len(node.args) > 1:
        return node.args[1]
    return next((keyword.value for keyword in node.kwargs if keyword.key == "timezone"), None)
