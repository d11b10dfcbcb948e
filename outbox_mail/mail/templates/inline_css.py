"""Styles from ``<style>`` into ``style`` attributes, for readers of mail that drop the former."""

from __future__ import annotations

import re
from collections import Counter
from typing import Final

from css_inline import CSSInliner, InlineError

from outbox_mail.mail.templates.html_tokenizer import pieces

MOST_TAGS: Final = 5_000
"""No mark-up nests deeper than it has tags, however it is parsed, and the parser calls itself for each level: some ten
thousand of them end the process."""
DEEPEST: Final = 250
"""As far as it can be told without parsing: a small stack ends sooner."""
MOST_MATCHES: Final = 250_000
"""Rules times tags: beyond it takes seconds, and the output may grow by as much."""
MOST_WORK: Final = 5_000_000
"""Selectors and declarations times tags."""

_BEGINS: Final = re.compile(r"<[a-z]")
_TAG: Final = re.compile(r"<(/?)([a-z][a-z0-9]*)")
_ESCAPED: Final = re.compile(r"\\(?:([0-9a-f]{1,6})\s?|(.))", re.DOTALL)
# These are closed by the next of their kind, or hold nothing: left open they make no level.
_NO_LEVEL: Final = frozenset(
    {"area", "base", "br", "col", "embed", "hr", "img", "input", "link", "meta", "source", "track", "wbr"}
    | {"p", "li", "td", "th", "tr", "tbody", "thead", "tfoot", "dt", "dd", "option"}
)
# Not by way of lower(), which takes ten times as long for a text with one letter outside Latin-1.
_STYLE: Final = re.compile("<style", re.IGNORECASE | re.ASCII)
_DOCTYPE: Final = re.compile(r"<!doctype[^<>]*+>", re.IGNORECASE)
_REVEALED: Final = re.compile(r"<(?:!\[(?!endif\]--)|\?)")
# The inliner makes <!--[if !mso]--> of <![if !mso]>, which Outlook reads as a plain comment. A control character can't
# stand in a mail, so nobody else's comment begins with this one.
_MASK: Final = "<!--\x1a"
_MASKED: Final = re.compile(f"{_MASK}([^>]*)-->")
# Nothing is fetched, neither from the network nor from the disk; what can't be inlined (:hover, @media) stays.
_inliner: Final = CSSInliner(
    load_remote_stylesheets=False,
    keep_style_tags=True,
    keep_link_tags=True,
    keep_at_rules=True,
    remove_inlined_selectors=True,
)


def inline_css(html: str, *, most_chars: int) -> str:
    """``html`` with its styles inlined; the same input gives the same output, and no input ends the process.

    Unchanged, at no cost, where it has no ``<style>``; unchanged, too, where inlining would cost too much
    (``why_not_inlined``), can't be done, or would make more than ``most_chars`` of it.
    """
    if why_not_inlined(html) is not None:
        return html
    try:
        inlined = _MASKED.sub(r"<\1>", _inliner.inline(_masked(html)))
    except InlineError:
        return html
    if (doctype := _DOCTYPE.search(html)) is not None:
        inlined = inlined.replace("<!DOCTYPE html>", doctype[0], 1)
    return inlined if len(inlined) <= most_chars else html


def _masked(html: str) -> str:
    """``html`` with its declarations as comments, but for the doctype."""
    # Nearly all are the ends of comments, "<![endif]-->", and need no closer look.
    if _REVEALED.search(html) is None:
        return html
    written: list[str] = []
    end = 0
    for piece in pieces(html):
        if piece.kind == "#declaration" and not html[piece.start : piece.end].lower().startswith("<!doctype"):
            written += [html[end : piece.start], _MASK, html[piece.start + 1 : piece.end].removesuffix(">"), "-->"]
            end = piece.end
    return "".join([*written, html[end:]])


def why_not_inlined(html: str) -> str | None:
    """Why styles stay where they are; None: they are inlined. In time that grows with the length."""
    if _STYLE.search(html) is None:
        return "there is no <style>"
    lowered = html.lower()
    begins, ends, last = lowered.find("<style"), lowered.rfind("</style"), lowered.rfind("<style")
    # From the first to the last of them: never less than what the parser takes for a style.
    styles = lowered[begins : ends if ends > last else None]
    rules, tags = styles.count("{"), len(_BEGINS.findall(lowered))
    parts = rules + styles.count(",") + styles.count(";")
    if tags > MOST_TAGS:
        return f"it has {tags} tags, more than {MOST_TAGS}"
    if rules * tags > MOST_MATCHES or parts * tags > MOST_WORK:
        return f"its styles have {rules} rules, with {parts} selectors and declarations, for {tags} tags"
    if ":has" in _ESCAPED.sub(_unescaped, styles):
        return "':has' in a style takes too long to match"
    return f"its tags are nested deeper than {DEEPEST}" if _is_deep(lowered) else None


def _unescaped(escape: re.Match[str]) -> str:
    """As CSS reads it: https://www.w3.org/TR/css-syntax-3/#consume-escaped-code-point."""
    if escape[1] is None:
        return escape[2]
    number = int(escape[1], 16)
    return chr(number).lower() if 0 < number <= 0x10FFFF else "\ufffd"


def _is_deep(lowered: str) -> bool:
    depth = 0
    opened: Counter[str] = Counter()
    for closes, name in _TAG.findall(lowered):
        if name in _NO_LEVEL:
            continue
        if not closes:
            depth += 1
            opened[name] += 1
        elif opened[name]:
            depth -= 1
            opened[name] -= 1
        if depth > DEEPEST:
            return True
    return False
