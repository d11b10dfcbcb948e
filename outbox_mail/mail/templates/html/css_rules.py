"""Parse style sheets into rules, and tell the rules that always apply from those that depend on the email client."""

import re
from collections.abc import Iterator, Sequence
from html import unescape
from itertools import groupby
from typing import Any, Final, NamedTuple

import tinycss2

from outbox_mail.mail.templates.html.css_cascade import Declaration
from outbox_mail.mail.templates.html.html_tokenizer import iter_attributes, tokenize_html

# The weights of the parts of a selector: https://www.w3.org/TR/selectors-4/#specificity-rules
_TYPE, _CLASS, _ID, _UNKNOWN_SPECIFICITY = 1, 1 << 10, 1 << 20, 1 << 30
_MAX_FUNCTIONS: Final = 3
"""The limit on the functions in a pseudo-class such as ``:not()``. Analysing nested ones takes quadratic time."""
_STRUCTURAL: Final = re.compile(r"root|empty|(?:first|last|only|nth|nth-last)-(?:child|of-type)")
_STATES: Final = frozenset({"hover", "active", "focus", "focus-visible", "focus-within", "link", "visited", "checked"})
_PSEUDO_ELEMENTS: Final = frozenset({"before", "after", "first-line", "first-letter", "marker", "selection"})
# Outlook.com adds data-ogsc and data-ogsb in dark mode.
_CHANGING_ATTRIBUTE: Final = re.compile(r"\[\s*(?:style|open|data-ogs[bc])\b", re.IGNORECASE)
_GROUPING_RULES: Final = frozenset({"media", "supports", "container", "layer", "scope", "-moz-document"})
_CONDITIONAL_MARKUP: Final = re.compile(
    r"<(?:(!(?:--)?\[if\b|template\b|noscript\b)|!(?:--)?\[endif|/template|/noscript)", re.IGNORECASE
)
STYLE_TAG: Final = re.compile("<style", re.IGNORECASE | re.ASCII)


class StyleSheet(NamedTuple):
    """The content of a ``<style>`` element. It is conditional if it applies only to some media or clients."""

    text: str
    is_conditional: bool


class Selector(NamedTuple):
    """A CSS selector and its specificity.

    A conditional selector, such as ``a:hover``, applies only in some states. Its ``text`` is broadened to match every
    element that the original selector could match in any state.
    """

    text: str
    specificity: int
    is_conditional: bool
    is_recognized: bool = True


class Rule(NamedTuple):
    """A block of declarations and the selectors that it applies to."""

    selectors: tuple[Selector, ...]
    declarations: tuple[Declaration, ...]


_ANY_ELEMENT: Final = Selector("*", _UNKNOWN_SPECIFICITY, is_conditional=True)


def find_style_sheets(html: str) -> Iterator[StyleSheet]:
    """Yield the style sheets of the HTML in order, including those in Outlook's conditional comments."""
    last_start = max((found.end() for found in STYLE_TAG.finditer(html)), default=0)
    attributes: dict[str, str] = {}
    depth = position = 0
    for token in tokenize_html(html):
        if token.kind == "style":
            attributes = {name: html[start:end].strip().lower() for name, start, end in iter_attributes(html, token)}
        elif token.kind == "#style":
            for opens in _CONDITIONAL_MARKUP.findall(html, position, token.start):
                depth = depth + 1 if opens else max(depth - 1, 0)
            position = token.end
            yield StyleSheet(
                html[token.start : token.end],
                is_conditional=depth > 0
                or attributes.get("media", "") not in {"", "all", "screen"}
                or attributes.get("type", "") not in {"", "text/css"}
                or attributes.get("data-css-inline") == "ignore",
            )
        elif token.start > last_start:
            return


def parse_rules(sheet: StyleSheet) -> Iterator[Rule]:
    """Yield the sheet's rules in order, including nested ones. Raises ``RecursionError`` for extreme nesting."""
    nodes = tinycss2.parse_stylesheet(sheet.text, skip_comments=True)
    return _flatten_rules(nodes, is_conditional=sheet.is_conditional, is_nested=False)


def parse_style_attribute(style: str) -> tuple[Declaration, ...]:
    """Return the valid declarations of an HTML-escaped attribute. Raises ``RecursionError`` for extreme nesting."""
    return tuple(_read_declarations(tinycss2.parse_blocks_contents(unescape(style))))


def _flatten_rules(nodes: Sequence[Any], *, is_conditional: bool, is_nested: bool) -> Iterator[Rule]:
    for node in nodes:
        if node.type == "qualified-rule":
            selectors = [_ANY_ELEMENT] if is_nested else _parse_selectors(node.prelude)
            # A client drops the whole rule if it does not know one of the selectors.
            if is_conditional or not all(selector.is_recognized for selector in selectors):
                selectors = [selector._replace(is_conditional=True) for selector in selectors]
            nests = True
        elif node.type == "at-rule" and node.lower_at_keyword in _GROUPING_RULES and node.content:
            selectors, nests = [_ANY_ELEMENT], is_nested or node.lower_at_keyword == "scope"
        else:
            continue
        children = tinycss2.parse_blocks_contents(node.content)
        declarations = tuple(_read_declarations(children))
        if declarations:
            yield Rule(tuple(selector for selector in selectors if selector.text), declarations)
        yield from _flatten_rules(children, is_conditional=True, is_nested=nests)


def _read_declarations(nodes: Sequence[Any]) -> Iterator[Declaration]:
    for node in nodes:
        if node.type == "declaration" and not _has_syntax_error(node.value):
            text = f"{tinycss2.serialize_identifier(node.name)}: {tinycss2.serialize(node.value).strip()};"
            yield Declaration.create(node.lower_name, text, is_important=node.important)


def _has_syntax_error(nodes: Sequence[Any]) -> bool:
    return any(
        node.type == "error" or _has_syntax_error(getattr(node, "arguments", getattr(node, "content", ())))
        for node in nodes
    )


def _parse_selectors(tokens: Sequence[Any]) -> list[Selector]:
    groups: list[list[Any]] = [[]]
    for token in tokens:
        if token == ",":  # noqa: S105 - a CSS token
            groups.append([])
        else:
            groups[-1].append(token)
    return [_parse_selector(group) for group in groups]


def _parse_selector(tokens: Sequence[Any]) -> Selector:
    text = ""
    parts: list[Selector] = []
    for is_combinator, group in groupby(tokens, lambda token: token.type == "whitespace" or token in (">", "+", "~")):
        if is_combinator:
            text += tinycss2.serialize(group)
        else:
            compound = list(_parse_compound(group))
            text += "".join(part.text for part in compound if not part.is_conditional) or "*"
            parts += compound
    return Selector(
        # A rule for a pseudo-element does not compete with the element's own styles.
        text.strip() if all(part.text for part in parts) else "",
        sum(part.specificity for part in parts),
        any(part.is_conditional for part in parts),
        bool(parts) and all(part.is_recognized for part in parts),
    )


def _parse_compound(nodes: Iterator[Any]) -> Iterator[Selector]:
    """Yield each simple selector of a compound selector such as ``a.button:hover``.

    For a pseudo-element, the ``text`` of the yielded selector is empty.
    """
    prefix = ""
    for node in nodes:
        text = prefix + node.serialize()
        if text in {".", ":", "::"}:
            prefix = text
            continue
        if prefix.startswith(":") and node.type in {"ident", "function"}:
            yield _parse_pseudo_selector(text, node)
        elif node.type == "ident":
            yield Selector(text, _CLASS if prefix else _TYPE, is_conditional=False)
        elif node.type == "hash" and node.is_identifier:
            yield Selector(text, _ID, is_conditional=False)
        elif node.type == "[] block":
            yield Selector(text, _CLASS, is_conditional=_CHANGING_ATTRIBUTE.match(text) is not None)
        else:
            yield Selector(text, 0, is_conditional=False, is_recognized=text == "*")
        prefix = ""
    if prefix:
        yield Selector(prefix, 0, is_conditional=False, is_recognized=False)


def _parse_pseudo_selector(text: str, node: Any) -> Selector:
    name = node.lower_value if node.type == "ident" else node.lower_name
    if text.startswith("::") or name in _PSEUDO_ELEMENTS:
        return Selector("", _TYPE, is_conditional=True, is_recognized=name in _PSEUDO_ELEMENTS)
    if name in _STATES or (_STRUCTURAL.fullmatch(name) and "of" not in text.lower().partition("(")[2]):
        return Selector(text, _CLASS, is_conditional=name in _STATES)
    if node.type == "function" and name in {"not", "is", "where"} and text.count("(") <= _MAX_FUNCTIONS:
        inner = _parse_selectors(node.arguments)
        return Selector(
            text,
            specificity=0 if name == "where" else max(selector.specificity for selector in inner),
            is_conditional=any(selector.is_conditional or not selector.is_recognized for selector in inner),
            is_recognized=all(selector.is_recognized for selector in inner),
        )
    return Selector(text, _UNKNOWN_SPECIFICITY, is_conditional=True, is_recognized=False)
