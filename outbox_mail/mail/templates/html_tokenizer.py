"""Where tags, styles and declarations stand in HTML, by the rules of the standard's tokenizer.

For changing single places of a mail and leaving the rest as its author wrote it. The parsers that the project has
(lxml, css-inline) tell no positions, and write the whole anew. https://html.spec.whatwg.org/multipage/parsing.html
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final, NamedTuple

_BLANK: Final = r"[ \t\r\n\f]*+"
_NAME: Final = r"[^ \t\r\n\f/>][^ \t\r\n\f/>=]*+"
_VALUE: Final = r"""(?:"[^"]*+"?|'[^']*+'?|[^ \t\r\n\f>]*+)"""
_ATTRIBUTE: Final = re.compile(rf"({_NAME})(?:{_BLANK}={_BLANK}({_VALUE}))?")
_ATTRIBUTES: Final = rf"(?:[ \t\r\n\f/]*+{_NAME}(?:{_BLANK}={_BLANK}{_VALUE})?)*[ \t\r\n\f/]*+"
# No alternative can fail once it has begun, so no text is read twice. The last group that took part tells which it was.
_MARKUP: Final = re.compile(
    rf"<(?:(!--)|((?:[!?]|/(?![A-Za-z]))[^>]*+>?)|([A-Za-z][^ \t\r\n\f/>]*+)({_ATTRIBUTES})(>)?)"
)
_COMMENT, _DECLARATION, _TAG = 1, 2, 5
_COMMENT_ENDS: Final = re.compile(r"--!?>")
_CONDITION: Final = re.compile(r"\[if[^\]>]*+\]>", re.IGNORECASE)
_RAW: Final = {
    name: re.compile(f"</{name}", re.IGNORECASE)
    for name in ("iframe", "noembed", "noframes", "script", "style", "textarea", "title", "xmp")
}
"""What stands in these is text, whatever it looks like."""


class Piece(NamedTuple):
    """A part of the HTML from ``start`` to ``end``."""

    kind: str
    """A tag's name in lower case, whose attributes it is; ``#style`` for what stands in a ``<style>``; ``#declaration``
    for a whole ``<!…>`` or ``<?…>``."""
    start: int
    end: int


def pieces(html: str) -> Iterator[Piece]:
    """Each tag that opens, style and declaration, in time that grows with the length.

    What Outlook alone reads (``<!--[if mso]>…<![endif]-->``) is mark-up like the rest, but for its declarations.
    """
    return _pieces(html, 0, len(html), in_comment=False)


def _pieces(html: str, start: int, end: int, *, in_comment: bool) -> Iterator[Piece]:
    while start < end:
        for found in _MARKUP.finditer(html, start, end):
            what = found.lastindex
            if what == _TAG:
                name = found[3].lower()
                yield Piece(name, *found.span(4))
                if name not in _RAW:
                    continue
                begins = found.end()
                closes = _RAW[name].search(html, begins, end)
                start = end if closes is None else closes.start()
                if name == "style":
                    yield Piece("#style", begins, start)
                break
            if what == _COMMENT:
                start = _comment_end(html, found.end(), end)
                condition = None if in_comment else _CONDITION.match(html, found.end(), start)
                if condition is not None:
                    yield from _pieces(html, condition.end(), start, in_comment=True)
                break
            if what != _DECLARATION:
                return  # A tag that never ends is none, nor is anything behind it.
            if not in_comment:
                yield Piece("#declaration", *found.span())
        else:
            return


def _comment_end(html: str, start: int, end: int) -> int:
    for empty in (">", "->"):
        if html.startswith(empty, start, end):
            return start + len(empty)
    closes = _COMMENT_ENDS.search(html, start, end)
    return end if closes is None else closes.end()


def attributes(html: str, tag: Piece) -> Iterator[tuple[str, int, int]]:
    """The name of each attribute in lower case, and where its value stands; of several with one name the first."""
    seen = set()
    for found in _ATTRIBUTE.finditer(html, tag.start, tag.end):
        name = found[1].lower()
        if found[2] and name not in seen:
            start, end = found.span(2)
            quote = html[start]
            if quote in "\"'":
                start, end = start + 1, end - (end > start + 1 and html[end - 1] == quote)
            yield name, start, end
        seen.add(name)
