"""Normalize the spelling of CSS declarations, to recognize those that another inliner has already copied."""

import re
from collections.abc import Iterator, Sequence
from typing import Any, Final

import tinycss2

_FONT_NAME: Final = re.compile(r"[a-z][a-z0-9-]*(?: [a-z][a-z0-9-]*)*", re.IGNORECASE)
"""A font name that is also valid without quotes."""
_SHORT_COLOR_DIGITS: Final = 3


def normalize_declaration(text: str) -> str:
    """Return a key that is equal for declarations that differ only in spacing, case, quoting or notation.

    For example, ``BORDER:0px solid #FFF`` and ``border: 0 solid #ffffff`` have the same key. The key is not valid CSS.
    """
    nodes = tinycss2.parse_component_value_list(text, skip_comments=True)
    return " ".join(_normalize_nodes(nodes, is_font=text.lower().startswith("font")))


def _normalize_nodes(nodes: Sequence[Any], *, is_font: bool = False) -> Iterator[str]:
    for node in nodes:
        if node.type == "function" and node.lower_name == "url":
            yield from _normalize_nodes(node.arguments)
        elif node.type == "function":
            yield f"{node.lower_name}("
            yield from _normalize_nodes(node.arguments)
            yield ")"
        elif node.type == "string" and is_font and _FONT_NAME.fullmatch(node.value):
            yield node.value.lower()
        elif node.type != "whitespace":
            yield _normalize_token(node)


def _normalize_token(token: Any) -> str:
    if token.type in {"string", "url"}:
        return repr(token.value)
    # The names of custom properties are case-sensitive.
    if token.type == "ident" and not token.value.startswith("--"):
        return str(token.lower_value)
    if token.type == "hash":
        digits = str(token.value).lower()
        if len(digits) == _SHORT_COLOR_DIGITS:
            digits = "".join(digit * 2 for digit in digits)
        return f"#{digits}"
    is_zero_pixels = token.type == "dimension" and token.value == 0 and token.lower_unit == "px"
    if token.type == "number" or is_zero_pixels:
        return str(token.value)
    if token.type == "dimension":
        return f"{token.value}{token.lower_unit}"
    return str(token.serialize())
