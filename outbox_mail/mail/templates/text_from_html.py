"""What a reader sees of a mail's HTML: the text of a mail whose template has HTML alone, and whether it is blank.

By a walk over libxml2's tree, in time and space that grow with the input. Of the libraries for this, inscriptis lays
out a table in memory that grows with the square of it (4 GB for 280 KB), and html2text's licence is not ours.
"""

from __future__ import annotations

import re
from itertools import islice
from typing import Final, NamedTuple

from lxml import etree

from outbox_mail.mail.templates.render_limits import LimitError

_SPACE: Final = re.compile(r"[ \t\r\n\f\u00a0]+")
_UNSEEN: Final = "".join(
    map(chr, (9, 10, 11, 12, 13, 32, 0xA0, 0xAD, 0x34F, 0x180E, *range(0x2000, 0x2010), 0x2060, 0x2800, 0x3164, 0xFEFF))
)
"""Blanks of all widths, and what preheaders are filled up with."""
_WORDS: Final = re.compile(r"(?:^|>)(?:&[#\w]+;|[^\w<>&])*\w")
_NO_TEXT_ENDS: Final = ("-->", "</style", "</script", "</title", "<body")
_ENDS_CHARS: Final = (250, 1000)
"""Nearly every mail shows some text in its last so many characters: they are searched first."""
_MOST_HIDDEN: Final = 2
"""A preheader is one piece of text, seldom two."""
_MAY_HIDE: Final = re.compile("none|hidden|collapse|max-height", re.IGNORECASE)
_HIDING: Final = {
    "display": re.compile("none"),
    "visibility": re.compile("hidden|collapse"),
    "max-height": re.compile(r"0?\.?0+(?:px|pt|em|rem|%)?"),
}
"""Not ``font-size: 0``, which takes the gaps out of layouts, nor ``mso-hide: all``, which hides from Outlook alone, nor
``opacity: 0``, with which things fade in."""
_OTHER_PICTURES: Final = frozenset({"input", "video"})
_DRAWINGS: Final = frozenset({"object", "svg"})
_PIXELS: Final = frozenset({"0", "1", "0px", "1px"})
_LINKS: Final = ("http:", "https:", "mailto:", "tel:")
_SKIPPED: Final = frozenset({"head", "object", "script", "style", "svg", "template", "title"})
_PARAGRAPHS: Final = frozenset(
    {"blockquote", "dl", "figure", "form", "h1", "h2", "h3", "h4", "h5", "h6", "hr", "ol", "p", "pre", "table", "ul"}
)
_LINES: Final = _PARAGRAPHS | frozenset(
    {
        "address",
        "article",
        "aside",
        "body",
        "caption",
        "center",
        "dd",
        "details",
        "div",
        "dt",
        "fieldset",
        "figcaption",
        "footer",
        "header",
        "html",
        "li",
        "main",
        "nav",
        "section",
        "summary",
        "tr",
    }
)
_CELLS: Final = frozenset({"td", "th"})
_DEEPEST: Final = 250
"""libxml2 drops what is nested deeper than 255 without a word."""
_MOST_PARTS: Final = 5_000
"""Attributes of one tag, about: libxml2 compares each with all others."""
_PARTS: Final = re.compile(r"[\s=/]")
_RULE: Final = "-" * 20


def is_blank(text: str) -> bool:
    """Whether a reader sees nothing in it."""
    return not text.strip(_UNSEEN)


class Seen(NamedTuple):
    """What a reader sees of some HTML."""

    text: str
    is_nothing: bool
    """Neither text nor pictures."""


def read_html(html: str) -> Seen:
    """As a person would read it: paragraphs, lists, cells in a row, links with their addresses, pictures by ``alt``.

    What is hidden is left out; styles count where they stand in attributes. The same input gives the same output.
    Raises ``LimitError`` when the HTML is nested too deeply to be read, or a tag has thousands of attributes.
    """
    _require_short_tags(html)
    parser = etree.HTMLParser(encoding="utf-8", no_network=True, remove_comments=True, remove_pis=True)
    parser.feed(html.replace("\0", "").encode("utf-8", "replace"))
    try:
        root: etree._Element | None = parser.close()
    except etree.XMLSyntaxError:  # there is nothing in it
        root = None
    written = _Text()
    text = "" if root is None else written.of(root)
    return Seen(text, is_nothing=not written.shows_something)


def shows_nothing(html: str) -> bool:
    """``read_html(html).is_nothing``, known at once for nearly every mail. What can't be read shows something."""
    # A few words tell, if they are neither in the head nor in a comment.
    shown = 0
    for start in (*(max(0, len(html) - chars) for chars in _ENDS_CHARS), 0):
        begins = max(start, *(html.rfind(mark, start) for mark in _NO_TEXT_ENDS))
        shown = sum(1 for _ in islice(_WORDS.finditer(html, begins), _MOST_HIDDEN + 1))
        if shown > _MOST_HIDDEN:
            return False
    if shown and _MAY_HIDE.search(html) is None:
        return False
    try:
        return read_html(html).is_nothing
    except LimitError:
        return False


def _require_short_tags(html: str) -> None:
    for piece in html.split("<")[1:]:
        end = piece.find(">")
        head = piece if end < 0 else piece[:end]
        if len(head) > _MOST_PARTS and head[:1].isalpha() and len(_PARTS.findall(head)) > _MOST_PARTS:
            raise LimitError("a tag has thousands of attributes: write body.txt, or leave them out")


class _Text:
    """Text that grows by words and line breaks; blank space is never doubled."""

    def __init__(self) -> None:
        self.shows_something = False
        """Words of its own or a picture: not the line of an ``<hr>``, nor the bullet of an empty item."""
        self._parts: list[str] = []
        self._breaks = 0
        self._space = False
        self._lists: list[int] = []
        self._preformatted = 0
        self._link_begins = 0
        self._beside_bullet = False

    def of(self, root: etree._Element) -> str:
        """Walk the tree without recursion."""
        skip_until: etree._Element | None = None
        depth = 0
        for event, element in etree.iterwalk(root, events=("start", "end")):
            depth += 1 if event == "start" else -1
            if depth > _DEEPEST:
                raise LimitError(f"its tags are nested deeper than {_DEEPEST}: write body.txt, or flatten it")
            if skip_until is not None:
                if event == "end" and element is skip_until:
                    skip_until = None
                    self._read(element.tail)
            elif event == "end":
                self._close(element)
                self._read(element.tail)
            elif _is_hidden(element):
                skip_until = element
                self.shows_something = self.shows_something or element.tag in _DRAWINGS
            elif element.get("aria-hidden") == "true":
                # For those who see: a decoration, or what is said in other words beside it.
                skip_until = element
                self.shows_something = True
            else:
                if not self.shows_something:
                    self.shows_something = _is_picture(element)
                self._open(element)
                self._read(element.text)
        return "\n".join(line.rstrip() for line in "".join(self._parts).split("\n")).strip("\n")

    def _open(self, element: etree._Element) -> None:
        name = str(element.tag)
        if name in _LINES and not _is_cell_text(element):
            self._break(self._lines(name))
        if name in ("ul", "ol"):
            self._lists.append(0)
        elif name == "li":
            self._bullet(element)
        elif name == "br":
            self._breaks = min(self._breaks + 1, 2)
            self._space = False
        elif name == "hr":
            self._write(_RULE)
        elif name == "img":
            self._write(element.get("alt"))
        elif name in _CELLS and self._parts and not self._breaks:
            self._parts.append("  ")
            self._space = False
        elif name == "pre":
            self._preformatted += 1
        elif name == "a":
            self._link_begins = len(self._parts)

    def _close(self, element: etree._Element) -> None:
        name = str(element.tag)
        if name == "a":
            self._address(element.get("href") or "", "".join(self._parts[self._link_begins :]))
            self._link_begins = len(self._parts)
        elif name in ("ul", "ol") and self._lists:
            self._lists.pop()
        elif name == "pre":
            self._preformatted -= 1
        if name == "li":
            self._beside_bullet = False
        if name in _LINES and not _is_cell_text(element):
            self._break(self._lines(name))

    def _lines(self, name: str) -> int:
        """How many line breaks stand around such an element; a list within a list is no paragraph of its own."""
        return 2 if name in _PARAGRAPHS and not (self._lists and name in ("ol", "p", "ul")) else 1

    def _bullet(self, element: etree._Element) -> None:
        parent = element.getparent()
        if parent is not None and parent.tag == "ol" and self._lists:
            self._lists[-1] += 1
            bullet = f"{self._lists[-1]}."
        else:
            bullet = "-"
        self._write(bullet)
        self._parts[-1] = "  " * (len(self._lists) - 1) + bullet
        # What comes next stands beside it, a paragraph too.
        self._beside_bullet = self._space = True

    def _address(self, href: str, shown: str) -> None:
        href = _SPACE.sub("", href)
        if href.lower().startswith(_LINKS) and href.partition(":")[2].lstrip("/") not in shown:
            self._space = True
            self._write(f"({href})")

    def _break(self, lines: int) -> None:
        if self._beside_bullet:
            return
        if self._parts:
            self._breaks = max(self._breaks, lines)
        self._space = False

    def _read(self, text: str | None) -> None:
        if text and not self.shows_something:
            self.shows_something = not is_blank(text)
        self._write(text)

    def _write(self, text: str | None) -> None:
        if not text:
            return
        if not text.isascii() and is_blank(text):
            text = " "
        if self._preformatted:
            words, leads, trails = text, False, False
        else:
            words = _SPACE.sub(" ", text)
            leads, trails = words.startswith(" "), words.endswith(" ")
            words = words.strip(" ")
        if words:
            if self._breaks:
                self._parts.append("\n" * self._breaks)
            elif self._parts and (self._space or leads):
                self._parts.append(" ")
            self._breaks, self._space, self._beside_bullet = 0, trails, False
            self._parts.append(words)
        elif leads:
            self._space = True


def _is_cell_text(element: etree._Element) -> bool:
    """Whether it is all that one of several cells holds: editors write a paragraph into each."""
    cell = element.getparent() if element.tag == "p" else None
    return (
        cell is not None
        and cell.tag in _CELLS
        and len(cell) == 1
        and (cell.getnext() is not None or cell.getprevious() is not None)
    )


def _is_picture(element: etree._Element) -> bool:
    if element.tag == "img":
        # One of a single pixel counts readers.
        return not (element.get("width") in _PIXELS and element.get("height") in _PIXELS)
    return (
        element.tag in _OTHER_PICTURES
        or element.get("background") is not None
        or "url(" in (element.get("style") or "").lower()
    )


def _is_hidden(element: etree._Element) -> bool:
    if element.tag in _SKIPPED or element.get("hidden") is not None:
        return True
    style = element.get("style")
    return style is not None and _MAY_HIDE.search(style) is not None and _hides(style.lower())


def _hides(style: str) -> bool:
    hidden: dict[str, bool] = {}
    important = set()
    for declaration in style.split(";"):
        name, _, value = declaration.partition(":")
        name = name.strip()
        value, mark, _ = value.partition("!")
        if name in _HIDING and (mark or name not in important):
            hidden[name] = _HIDING[name].fullmatch(value.strip()) is not None
            important.update([name] if mark else [])
    return any(hidden.values())
