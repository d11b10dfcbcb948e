"""Copy CSS from ``<style>`` elements into ``style`` attributes, for email clients that strip those elements."""

import re
import secrets
from collections import Counter
from functools import cache, lru_cache
from typing import Final, NamedTuple

from css_inline import CSSInliner, InlineError

from outbox_mail.mail.templates.html.css_cascade import Declaration, MatchedRule, build_style_attribute
from outbox_mail.mail.templates.html.css_rules import (
    STYLE_TAG,
    StyleSheet,
    find_style_sheets,
    parse_rules,
    parse_style_attribute,
)
from outbox_mail.mail.templates.html.html_tokenizer import tokenize_html

MAX_TAGS: Final = 5_000
"""The maximum number of tags, which also bounds the nesting depth.

The HTML parser is recursive, and tens of thousands of levels would crash the process.
"""
MAX_DEPTH: Final = 250
"""The limit on nesting depth, estimated without parsing. It protects threads with small stacks."""
MAX_MATCHES: Final = 250_000
"""The limit on the number of CSS rules multiplied by the number of tags. Above it, inlining takes seconds."""
MAX_WORK: Final = 5_000_000
"""The limit on the number of selectors and declarations times the number of tags."""
MAX_CSS_CHARS: Final = 200_000
"""The limit on the total length of the style sheets, and of the distinct ``style`` attributes that are parsed."""

_START_TAG: Final = re.compile(r"<[a-z]")
_TAG: Final = re.compile(r"<(/?)([a-z][a-z0-9]*)")
_ESCAPED: Final = re.compile(r"\\(?:([0-9a-f]{1,6})\s?|(.))", re.DOTALL)
# Void and implicitly closed elements, which add no nesting when left open.
_NON_NESTING_TAGS: Final = frozenset(
    {"area", "base", "br", "col", "embed", "hr", "img", "input", "link", "meta", "source", "track", "wbr"}
    | {"p", "li", "td", "th", "tr", "tbody", "thead", "tfoot", "dt", "dd", "option"}
)
# Avoids lower(), which is ten times slower if the text has any character outside Latin-1.
_DOCTYPE: Final = re.compile(r"<!doctype[^<>]*+>", re.IGNORECASE)
_REVEALED: Final = re.compile(r"<(?:!\[(?!endif\]--)|\?)")
# The inliner rewrites <![if !mso]> as <!--[if !mso]-->, which Outlook treats as a plain comment, so declarations are
# masked. The marker cannot collide with a real comment, because emails cannot contain control characters.
_MASK: Final = "<!--\x1a"
_MASKED: Final = re.compile(f"{_MASK}([^>]*)-->")
# Random, so that an email cannot contain it. It never appears in the output.
_MARKER: Final = f"x{secrets.token_hex(6)}"
# css-inline would rewrite existing style attributes and drop a blank first line, so the marker is appended to these.
_STYLE_NAME: Final = re.compile(r"""[\s"'/]style(?=\s*+=)""", re.IGNORECASE | re.ASCII)
_PREFORMATTED: Final = re.compile(r"<(?:pre|textarea)\b[^<>]*+>(?=[\r\n])", re.IGNORECASE | re.ASCII)
_MATCHED_ELEMENT: Final = re.compile(
    rf' style(?:{_MARKER}="([^"]*+)"((?>(?: (?!style(?:{_MARKER})?=)[^ =>]++="[^"]*+")*)) style)?'
    rf'="(--{_MARKER}[^"]*+)"'
)
_RULE_NUMBER: Final = re.compile(r": ?(\d+)")


class StyledHtml(NamedTuple):
    """The result of applying an email's style sheets to its elements."""

    inlined: str
    """The HTML to send."""
    default_view: str
    """The HTML inlined as if it had no conditional rules, which shows what is hidden by default."""


def inline_css(html: str, *, max_chars: int) -> str:
    """Return the HTML with its CSS inlined. See ``apply_style_sheets``."""
    return apply_style_sheets(html, max_chars=max_chars).inlined


def apply_style_sheets(html: str, *, max_chars: int) -> StyledHtml:
    """Copy rules from ``<style>`` elements into ``style`` attributes, wherever that keeps the email's appearance.

    The HTML is returned unchanged if it has no ``<style>``, or if inlining would be too expensive (see
    ``get_inlining_skip_reason`` and ``MAX_CSS_CHARS``), fails, or produces more than ``max_chars`` characters.
    """
    unchanged = StyledHtml(html, html)
    if get_inlining_skip_reason(html) is not None:
        return unchanged
    sheets = tuple(find_style_sheets(html))
    if sum(len(sheet.text) for sheet in sheets) > MAX_CSS_CHARS:
        return unchanged
    masked = _mask_declarations(html)
    for pattern in (_STYLE_NAME, _PREFORMATTED):
        masked = pattern.sub(lambda found: found[0] + _MARKER, masked)
    try:
        matcher, rules = _compile_matcher(sheets)
        matched = _MASKED.sub(r"<\1>", matcher.inline(masked))
        doctype = _DOCTYPE.search(html)
        if doctype is not None:
            matched = matched.replace("<!DOCTYPE html>", doctype[0], 1)
        return _write_styles(html, matched, rules, max_chars) or unchanged
    except InlineError, RecursionError, ValueError:
        return unchanged


@lru_cache(maxsize=32)
def _compile_matcher(sheets: tuple[StyleSheet, ...]) -> tuple[CSSInliner, list[MatchedRule]]:
    """Return an inliner that labels each element with the indexes of its rules, and the list of those rules.

    css-inline is used only to match selectors, because its own cascade ignores conditional rules and fallback values.
    """
    rules: list[MatchedRule] = []
    labels = []
    for position, rule in enumerate(rule for sheet in sheets for rule in parse_rules(sheet)):
        highest = max((selector.specificity for selector in rule.selectors), default=0)
        for text, specificity, is_conditional, _ in rule.selectors:
            # The selectors of a rule share a property, so an element keeps the label of the most specific one.
            labels.append(f"{text}{{--{_MARKER}-{position}-{is_conditional:d}:{len(rules)}}}")
            rules.append(
                MatchedRule(highest if is_conditional else specificity, position, is_conditional, rule.declarations)
            )
    extra_css = "\n".join(labels)
    # Apply only the extra CSS, keep <style> and <link> elements, and load nothing.
    return CSSInliner(extra_css=extra_css, style_tags="keep", link_tags="keep", keep_uninlined_css="none"), rules


@lru_cache(maxsize=32)
def _parse_own_styles(styles: frozenset[str]) -> dict[str, tuple[Declaration, ...]]:
    return {style: parse_style_attribute(style) for style in styles}


def _write_styles(original: str, matched: str, rules: list[MatchedRule], max_chars: int) -> StyledHtml | None:
    """Replace each element's rule indexes (see ``_compile_matcher``) with the CSS declarations of those rules.

    Return None if the resulting HTML is longer than ``max_chars``.
    """
    elements = list(_MATCHED_ELEMENT.finditer(matched))
    own_styles = frozenset(element[1] for element in elements if element[1])
    own_declarations: dict[str, tuple[Declaration, ...]] = {}
    if sum(map(len, own_styles)) <= MAX_CSS_CHARS:
        own_declarations = _parse_own_styles(own_styles)

    @cache
    def build_attributes(labels: str, own_style: str) -> list[str]:
        matching = _select_rules(labels, rules)
        unconditional = [rule for rule in matching if not rule.is_conditional]
        declarations = own_declarations.get(own_style, ())
        styles = (build_style_attribute(each, own_style, declarations) for each in (matching, unconditional))
        return [f' style="{style}"' if style else "" for style in styles]

    inlined: list[str] = []
    default_view: list[str] = []
    end = style_chars = 0
    has_additions = False
    for element in elements:
        own_style, other_attributes, labels = element.groups("")
        safe, complete = build_attributes(labels, own_style)
        if safe not in ("", f' style="{own_style}"'):
            has_additions = True
        style_chars += len(complete)
        if style_chars > max_chars:
            return None
        before, end = matched[end : element.start()], element.end()
        inlined += (before, safe, other_attributes)
        default_view += (before, complete, other_attributes)
    styled = StyledHtml(*("".join([*parts, matched[end:]]).replace(_MARKER, "") for parts in (inlined, default_view)))
    if not has_additions and _has_styles_to_inline({element[3] for element in elements}, rules):
        # The HTML is already inlined, and css-inline would only reorder its attributes and escape its quotes.
        return StyledHtml(original, styled.default_view)
    return styled if len(styled.inlined) <= max_chars else None


def _select_rules(labels: str, rules: list[MatchedRule]) -> list[MatchedRule]:
    return [rules[int(number)] for number in _RULE_NUMBER.findall(labels)]


def _has_styles_to_inline(element_labels: set[str], rules: list[MatchedRule]) -> bool:
    return any(build_style_attribute(_select_rules(labels, rules), own_style="") for labels in element_labels)


def _mask_declarations(html: str) -> str:
    """Disguise declarations such as ``<![if !mso]>`` as comments, so that the CSS inliner does not alter them.

    The doctype is left unchanged.
    """
    # Fast path: nearly all declarations are "<![endif]-->" comment endings, which need no masking.
    if _REVEALED.search(html) is None:
        return html
    output: list[str] = []
    end = 0
    for token in tokenize_html(html):
        if token.kind == "#declaration" and not html[token.start : token.end].lower().startswith("<!doctype"):
            output += [html[end : token.start], _MASK, html[token.start + 1 : token.end].removesuffix(">"), "-->"]
            end = token.end
    return "".join([*output, html[end:]])


def get_inlining_skip_reason(html: str) -> str | None:
    """Return the reason why CSS inlining must be skipped for this HTML, or None if the CSS can be inlined."""
    if STYLE_TAG.search(html) is None:
        return "the HTML has no <style> element"
    lowered = html.lower()
    start, ends, last = lowered.find("<style"), lowered.rfind("</style"), lowered.rfind("<style")
    # Span the first to the last style element, to cover everything the parser could treat as CSS.
    styles = lowered[start : ends if ends > last else None]
    rules, tags = styles.count("{"), len(_START_TAG.findall(lowered))
    parts = rules + styles.count(",") + styles.count(";")
    if tags > MAX_TAGS:
        return f"the HTML has {tags} tags, more than the limit of {MAX_TAGS}"
    if rules * tags > MAX_MATCHES or parts * tags > MAX_WORK:
        return (
            f"the CSS is too complex to inline into {tags} tags ({rules} rules, with {parts} selectors and "
            "declarations)"
        )
    if ":has" in _ESCAPED.sub(_decode_css_escape, styles):
        return "the CSS uses the ':has' selector, which is too slow to inline"
    if _is_nested_too_deeply(lowered):
        return f"the tags are nested deeper than {MAX_DEPTH} levels"
    return None


def _decode_css_escape(escape: re.Match[str]) -> str:
    """Decode a CSS escape: https://www.w3.org/TR/css-syntax-3/#consume-escaped-code-point."""
    if escape[1] is None:
        return escape[2]
    number = int(escape[1], 16)
    return chr(number).lower() if 0 < number <= 0x10FFFF else "\ufffd"


def _is_nested_too_deeply(lowered: str) -> bool:
    depth = 0
    opened: Counter[str] = Counter()
    for closes, name in _TAG.findall(lowered):
        if name in _NON_NESTING_TAGS:
            continue
        if not closes:
            depth += 1
            opened[name] += 1
        elif opened[name]:
            depth -= 1
            opened[name] -= 1
        if depth > MAX_DEPTH:
            return True
    return False
