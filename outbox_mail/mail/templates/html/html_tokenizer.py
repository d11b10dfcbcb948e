"""Find the positions of tags, style blocks and declarations in HTML, following the HTML standard's rules.

This allows targeted edits that leave the rest of an email untouched. lxml and css-inline report no offsets and
reserialize the whole document. See https://html.spec.whatwg.org/multipage/parsing.html
"""

import re
from collections.abc import Iterator
from typing import Final, NamedTuple

_BLANK: Final = r"[ \t\r\n\f]*+"
_NAME: Final = r"[^ \t\r\n\f/>][^ \t\r\n\f/>=]*+"
_VALUE: Final = r"""(?:"[^"]*+"?|'[^']*+'?|[^ \t\r\n\f>]*+)"""
_ATTRIBUTE: Final = re.compile(rf"({_NAME})(?:{_BLANK}={_BLANK}({_VALUE}))?")
_ATTRIBUTES: Final = rf"(?:[ \t\r\n\f/]*+{_NAME}(?:{_BLANK}={_BLANK}{_VALUE})?)*[ \t\r\n\f/]*+"
# No alternative can fail once started, so there is no backtracking. ``lastindex`` identifies the one that matched.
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
"""Raw text elements, whose content is never parsed as markup."""


class HtmlToken(NamedTuple):
    """A section of an HTML document, such as a tag's attributes or a style block, with its start and end offsets."""

    kind: str
    """The lowercase tag name for a span of attributes, ``#style`` for the content of a ``<style>``, or ``#declaration``
    for a whole ``<!…>`` or ``<?…>``.
    """
    start: int
    end: int


def tokenize_html(html: str) -> Iterator[HtmlToken]:
    """Yield a token for every start tag, style block and declaration (``<!…>``) in the HTML.

    Tags and style blocks inside Outlook conditional comments are included.
    """
    return _tokenize(html, 0, len(html), in_comment=False)


def _tokenize(html: str, start: int, end: int, *, in_comment: bool) -> Iterator[HtmlToken]:
    while start < end:
        for found in _MARKUP.finditer(html, start, end):
            group = found.lastindex
            if group == _TAG:
                name = found[3].lower()
                yield HtmlToken(name, *found.span(4))
                if name not in _RAW:
                    continue
                content_start = found.end()
                closing = _RAW[name].search(html, content_start, end)
                start = end if closing is None else closing.start()
                if name == "style":
                    yield HtmlToken("#style", content_start, start)
                break
            if group == _COMMENT:
                start = _find_comment_end(html, found.end(), end)
                condition = None if in_comment else _CONDITION.match(html, found.end(), start)
                if condition is not None:
                    yield from _tokenize(html, condition.end(), start, in_comment=True)
                break
            if group != _DECLARATION:
                return  # An unterminated tag consumes the rest of the input.
            if not in_comment:
                yield HtmlToken("#declaration", *found.span())
        else:
            return


def _find_comment_end(html: str, start: int, end: int) -> int:
    for empty in (">", "->"):
        if html.startswith(empty, start, end):
            return start + len(empty)
    closing = _COMMENT_ENDS.search(html, start, end)
    return end if closing is None else closing.end()


def iter_attributes(html: str, tag: HtmlToken) -> Iterator[tuple[str, int, int]]:
    """Yield ``(name, start, end)`` for each attribute of the tag that has a value.

    The name is in lowercase, and the offsets locate the value in the HTML. Repeats of an attribute are skipped.
    """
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
