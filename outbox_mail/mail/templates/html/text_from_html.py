"""Extract the visible text of HTML, to generate a text body and to detect blank emails.

This walks the libxml2 tree in linear time and space. Existing libraries are unsuitable: inscriptis needs quadratic
memory for tables (4 GB for 280 KB), and html2text has an incompatible license.
"""

import re
from itertools import islice
from typing import Final, NamedTuple

from lxml import etree

from outbox_mail.mail.templates.render_limits import RenderLimitError
from outbox_mail.mail.urls import encode_url

_SPACE: Final = re.compile(r"[ \t\r\n\f\u00a0]+")
_INVISIBLE: Final = "".join(
    map(chr, (9, 10, 11, 12, 13, 32, 0xA0, 0xAD, 0x34F, 0x180E, *range(0x2000, 0x2010), 0x2060, 0x2800, 0x3164, 0xFEFF))
)
"""Whitespace of all widths, and the invisible characters used to pad preheaders."""
_WORDS: Final = re.compile(r">(?:&[#\w]+;|[^\w<>&])*\w")
_NO_TEXT_ENDS: Final = ("-->", "</style", "</script", "</title", "<body")
_ENDS_CHARS: Final = (250, 1000)
"""How many trailing characters to search first, since nearly every email has visible text near its end."""
_MAX_HIDDEN_RUNS: Final = 2
"""How many pieces of text an email is assumed to hide at most. Inbox preview text accounts for one or two."""
_MAY_HIDE: Final = re.compile("none|hidden|collapse|max-height", re.IGNORECASE)
_HIDING: Final = {
    "display": re.compile("none"),
    "visibility": re.compile("hidden|collapse"),
    "max-height": re.compile(r"0?\.?0+(?:px|pt|em|rem|%)?"),
}
"""Styles that hide an element. Excludes ``font-size: 0`` (used to close layout gaps), ``mso-hide: all`` (Outlook only)
and ``opacity: 0`` (used for fade-ins).
"""
_OTHER_IMAGE_TAGS: Final = frozenset({"input", "video"})
_DRAWINGS: Final = frozenset({"object", "svg"})
_PIXELS: Final = frozenset({"0", "1", "0px", "1px"})
_SCHEME: Final = re.compile(r"([a-z][a-z0-9+.-]++):", re.IGNORECASE | re.ASCII)
_COMMON_SCHEMES: Final = frozenset({"http", "https", "mailto", "tel"})
"""The schemes that readers and email clients infer from the rest of a URL."""
UNUSABLE_SCHEMES: Final = frozenset({"about", "blob", "cid", "data", "file", "javascript", "vbscript"})
"""The schemes of links that run a script or lead nowhere from an email."""
_WHITE_SPACE: Final = re.compile(r"(?:^|;)\s*+white-space(?:-collapse)?\s*+:\s*+([a-z-]++)\s*+(!?)")
_KEEPS_SPACES: Final = frozenset({"pre", "pre-wrap", "break-spaces", "preserve"})
_KEEPS_LINES: Final = _KEEPS_SPACES | {"pre-line", "preserve-breaks"}
_WHITE_SPACE_VALUES: Final = _KEEPS_LINES | {"normal", "nowrap", "collapse", "initial"}
_NEWLINE: Final = re.compile(r"\r\n?|\n")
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
_MAX_DEPTH: Final = 250
"""The maximum nesting depth. libxml2 silently drops content nested deeper than 255 levels."""
_MAX_TAG_PARTS: Final = 5_000
"""The approximate limit on attributes per tag, which libxml2 processes in quadratic time."""
_PARTS: Final = re.compile(r"[\s=/]")
_RULE: Final = "-" * 20


def is_blank(text: str) -> bool:
    """Return whether the text has no visible characters."""
    return not text.strip(_INVISIBLE)


class VisibleContent(NamedTuple):
    """The visible content of an HTML document."""

    text: str
    is_empty: bool
    """True if neither text nor images are visible."""


def extract_visible_content(html: str) -> VisibleContent:
    """Convert HTML to plain text, keeping paragraphs, lists, table rows, link URLs and image ``alt`` text.

    Hidden elements are omitted, considering only inline styles. The output is deterministic. Raises
    ``RenderLimitError`` if the HTML is nested too deeply or a tag has thousands of attributes.
    """
    _check_attribute_counts(html)
    parser = etree.HTMLParser(encoding="utf-8", no_network=True, remove_comments=True, remove_pis=True)
    parser.feed(html.replace("\0", "").encode("utf-8", "replace"))
    try:
        root: etree._Element | None = parser.close()
    except etree.XMLSyntaxError:  # The document is empty.
        root = None
    builder = _TextBuilder()
    text = "" if root is None else builder.build(root)
    return VisibleContent(text, is_empty=not builder.has_content)


def is_blank_html(html: str) -> bool:
    """Return whether the HTML has no visible text or images. Return False if the HTML is too complex to parse."""
    # A few text runs outside the head and comments are enough to decide.
    shown = 0
    for chars in (*_ENDS_CHARS, len(html)):
        begins = max(0, len(html) - chars)
        for mark in _NO_TEXT_ENDS:
            begins = max(begins, html.rfind(mark, begins))
        # A pattern that starts with a literal is found faster, so the start of the document gets a ">" too.
        runs = _WORDS.finditer(html, begins) if begins else _WORDS.finditer(f">{html}")
        shown = len(list(islice(runs, _MAX_HIDDEN_RUNS + 1)))
        if shown > _MAX_HIDDEN_RUNS:
            return False
    if shown and _MAY_HIDE.search(html) is None:
        return False
    try:
        return extract_visible_content(html).is_empty
    except RenderLimitError:
        return False


def _check_attribute_counts(html: str) -> None:
    for piece in html.split("<")[1:]:
        end = piece.find(">")
        head = piece if end < 0 else piece[:end]
        if len(head) > _MAX_TAG_PARTS and head[:1].isalpha() and len(_PARTS.findall(head)) > _MAX_TAG_PARTS:
            raise RenderLimitError("an HTML tag has thousands of attributes. Remove them, or add a body.txt")


class _TextBuilder:
    """Builds plain text from words and line breaks, collapsing whitespace."""

    def __init__(self) -> None:
        self.has_content = False
        """Whether real text or an image was found. An ``<hr>`` or the bullet of an empty item does not count."""
        self._parts: list[str] = []
        self._breaks = 0
        self._space = False
        self._lists: list[int] = []
        self._preformatted = 0
        self._white_space = ["normal"]
        """The CSS ``white-space`` value of each open element."""
        self._link_start = 0
        self._beside_bullet = False

    def build(self, root: etree._Element) -> str:
        """Return the visible content of the parsed HTML document as plain text."""
        skip_until: etree._Element | None = None
        depth = 0
        for event, element in etree.iterwalk(root, events=("start", "end")):
            depth += 1 if event == "start" else -1
            if depth > _MAX_DEPTH:
                raise RenderLimitError(
                    f"the HTML tags are nested deeper than {_MAX_DEPTH} levels. Flatten the HTML, or add a body.txt"
                )
            if skip_until is not None:
                if event == "end" and element is skip_until:
                    skip_until = None
                    self._handle_text(element.tail)
            elif event == "end":
                self._handle_end_tag(element)
                self._handle_text(element.tail)
            elif _is_hidden(element):
                skip_until = element
                self.has_content = self.has_content or element.tag in _DRAWINGS
            elif element.get("aria-hidden") == "true":
                # Visible, but decorative or redundant, so it is omitted from the text.
                skip_until = element
                self.has_content = True
            else:
                if not self.has_content:
                    self.has_content = _is_image(element)
                self._handle_start_tag(element)
                self._handle_text(element.text)
        return "\n".join(line.rstrip() for line in "".join(self._parts).split("\n")).strip("\n")

    def _handle_start_tag(self, element: etree._Element) -> None:
        name = str(element.tag)
        self._white_space.append(_read_white_space(element) or self._white_space[-1])
        if name in _LINES and not _is_only_paragraph_in_cell(element):
            self._request_line_breaks(self._count_line_breaks(name))
        if name in ("ul", "ol"):
            self._lists.append(0)
        elif name == "li":
            self._write_bullet(element)
        elif name == "br":
            self._add_line_break()
        elif name == "hr":
            self._append_text(_RULE)
        elif name == "img":
            self._append_text(element.get("alt"))
        elif name in _CELLS and self._parts and not self._breaks:
            self._parts.append("  ")
            self._space = False
        elif name == "pre":
            self._preformatted += 1
        elif name == "a":
            self._link_start = len(self._parts)

    def _handle_end_tag(self, element: etree._Element) -> None:
        name = str(element.tag)
        self._white_space.pop()
        if name == "a":
            self._write_url(element.get("href") or "", "".join(self._parts[self._link_start :]))
            self._link_start = len(self._parts)
        elif name in ("ul", "ol") and self._lists:
            self._lists.pop()
        elif name == "pre":
            self._preformatted -= 1
        if name == "li":
            self._beside_bullet = False
        if name in _LINES and not _is_only_paragraph_in_cell(element):
            self._request_line_breaks(self._count_line_breaks(name))

    def _count_line_breaks(self, name: str) -> int:
        """Return how many line breaks to write before and after an HTML element.

        Paragraph-like elements get two. Other elements, and paragraphs or lists inside a list, get one.
        """
        if self._lists and name in ("ol", "p", "ul"):
            return 1
        return 2 if name in _PARAGRAPHS else 1

    def _write_bullet(self, element: etree._Element) -> None:
        parent = element.getparent()
        if parent is not None and parent.tag == "ol" and self._lists:
            self._lists[-1] += 1
            bullet = f"{self._lists[-1]}."
        else:
            bullet = "-"
        self._append_text(bullet)
        self._parts[-1] = "  " * (len(self._lists) - 1) + bullet
        # Keep the next content on the bullet's line, even if it is a paragraph.
        self._beside_bullet = self._space = True

    def _write_url(self, href: str, shown: str) -> None:
        url = encode_url(href)
        scheme = _SCHEME.match(url)
        if scheme is None or scheme[1].lower() in UNUSABLE_SCHEMES:
            return
        if _is_url_shown(url, shown) or _is_url_shown(href.strip(), shown):
            return
        # Email clients end a link at an unmatched parenthesis.
        if url.count("(") != url.count(")"):
            url = url.replace("(", "%28").replace(")", "%29")
        self._space = True
        self._append_text(f"({url})")

    def _add_line_break(self) -> None:
        self._breaks = min(self._breaks + 1, 2)
        self._space = False

    def _request_line_breaks(self, lines: int) -> None:
        if self._beside_bullet:
            return
        if self._parts:
            self._breaks = max(self._breaks, lines)
        self._space = False

    def _handle_text(self, text: str | None) -> None:
        if not text:
            return
        if not self.has_content:
            self.has_content = not is_blank(text)
        white_space = self._white_space[-1]
        if self._preformatted or white_space not in _KEEPS_LINES:
            self._append_text(text)
            return
        for number, line in enumerate(_NEWLINE.split(text)):
            if number:
                self._add_line_break()
            self._append_text(line, keep_spaces=white_space in _KEEPS_SPACES and not is_blank(line))

    def _append_text(self, text: str | None, *, keep_spaces: bool = False) -> None:
        if not text:
            return
        if not text.isascii() and is_blank(text):
            text = " "
        if self._preformatted or keep_spaces:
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


def _is_url_shown(url: str, label: str) -> bool:
    """Return whether a link's label already contains its URL as one word. A common scheme may be missing."""
    if _SPACE.search(url) is not None:
        return False
    scheme, _, rest = url.partition(":")
    if scheme.lower() in _COMMON_SCHEMES:
        return rest.lstrip("/") in label
    return url in label


def _read_white_space(element: etree._Element) -> str | None:
    """Return the ``white-space`` value in the element's ``style`` attribute, or None if the value is inherited."""
    style = (element.get("style") or "").lower()
    if "white-space" not in style:
        return None
    declared, is_important = None, False
    for value, mark in _WHITE_SPACE.findall(style):
        if value in _WHITE_SPACE_VALUES and (mark or not is_important):
            declared, is_important = value, bool(mark)
    return declared


def _is_only_paragraph_in_cell(element: etree._Element) -> bool:
    """Return whether this paragraph is the only child of a table cell in a row with several cells."""
    cell = element.getparent() if element.tag == "p" else None
    return (
        cell is not None
        and cell.tag in _CELLS
        and len(cell) == 1
        and (cell.getnext() is not None or cell.getprevious() is not None)
    )


def _is_image(element: etree._Element) -> bool:
    if element.tag == "img":
        # Ignore tracking pixels.
        return not (element.get("width") in _PIXELS and element.get("height") in _PIXELS)
    return (
        element.tag in _OTHER_IMAGE_TAGS
        or element.get("background") is not None
        or "url(" in (element.get("style") or "").lower()
    )


def _is_hidden(element: etree._Element) -> bool:
    if element.tag in _SKIPPED or element.get("hidden") is not None:
        return True
    style = element.get("style")
    return style is not None and _MAY_HIDE.search(style) is not None and _is_hidden_by_style(style.lower())


def _is_hidden_by_style(style: str) -> bool:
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
