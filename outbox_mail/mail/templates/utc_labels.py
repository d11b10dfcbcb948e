"""Find the dates and times that a template labels as UTC, as in ``{{ starts | time }} UTC``.

The filters print a Django project's UTC datetimes in its current time zone, which would make such a label false.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

from jinja2 import Environment, nodes

from outbox_mail.mail.templates.allowlist import TemplateHookFunction

_FILTERS: Final = frozenset({"date", "time", "datetime"})
_GAP: Final = r"(?:[ \xa0]|&nbsp;|</?(?:b|i|em|span|strong)>)*"
# "UTC+3" and "UTC -5" name other zones.
_LABEL: Final = re.compile(rf"{_GAP}\(?UTC\b(?![-+\u2212]| [-+\u2212] ?\d| \+)")
# In "UTC{{ offset }}" and "(UTC: {{ other_time }})", the word belongs to the expression that follows it.
_PREFIX: Final = re.compile(rf"{_GAP}(?:UTC|\(UTC:?{_GAP})")
_OPEN_PARENTHESIS: Final = re.compile(rf"{_GAP}\(UTC(?![,;])[^)]*")
_RANGE_SEPARATOR: Final = re.compile(rf"{_GAP}(?:[-\u2013\u2014]|&ndash;|to|and|until){_GAP}")


def mark_filters_labelled_utc(environment: Environment, tree: nodes.Template) -> None:
    """Pass ``is_labelled_utc`` to each date filter in a file whose value the file labels as UTC.

    All uses of the value are marked, so that its date agrees with its time.
    """
    values = [value for output in tree.find_all(nodes.Output) for value in _find_labelled_values(output.nodes)]
    if not values:
        return
    for node in list(tree.find_all(nodes.Filter)):
        is_custom = isinstance(environment.filters.get(node.name), TemplateHookFunction)
        if _uses_default_zone(node) and not is_custom and node.node in values:
            keyword = nodes.Keyword("is_labelled_utc", nodes.Const(True), lineno=node.lineno)
            node.kwargs.append(keyword)  # type: ignore[arg-type]  # Jinja2 annotates the keywords as pairs.


def _find_labelled_values(parts: list[nodes.Expr]) -> Iterator[nodes.Expr | None]:
    """Yield each value that is printed before a label, including the start of a range."""
    is_labelled = False
    following: nodes.Expr | None = None
    for part in reversed(parts):
        if isinstance(part, nodes.TemplateData):
            is_prefix = following is not None and _introduces_expression(part.data, following)
            starts_label = _LABEL.match(part.data) is not None and not is_prefix
            is_labelled = starts_label or (is_labelled and _RANGE_SEPARATOR.fullmatch(part.data) is not None)
        elif is_labelled and isinstance(part, nodes.Filter) and _uses_default_zone(part):
            yield part.node
        else:
            is_labelled = False
        following = part


def _introduces_expression(text: str, expression: nodes.Expr) -> bool:
    """Return whether the "UTC" in ``text`` describes the expression after it rather than the value before it."""
    prints_utc = isinstance(expression, nodes.Filter) and _get_timezone_argument(expression) == nodes.Const("UTC")
    return bool(_PREFIX.fullmatch(text) or (prints_utc and _OPEN_PARENTHESIS.fullmatch(text)))


def _uses_default_zone(node: nodes.Filter) -> bool:
    return node.name in _FILTERS and _get_timezone_argument(node) is None


def _get_timezone_argument(node: nodes.Filter) -> nodes.Expr | None:
    if len(node.args) > 1:
        return node.args[1]
    return next((keyword.value for keyword in node.kwargs if keyword.key == "timezone"), None)
