"""Parse gettext catalogues in the ``.po`` and ``.mo`` formats."""

import codecs
import re
import struct
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from gettext import c2py
from typing import Any, Final

from babel.messages import Catalog, Message
from babel.messages.pofile import PoFileError, PoFileParser

from outbox_mail.config.files import decode_text

CATALOG_SUFFIXES: Final = (".po", ".mo")
MAX_CATALOG_BYTES: Final = 5_000_000
CONTEXT_SEPARATOR: Final = "\x04"

_BYTE_ORDERS: Final = {b"\xde\x12\x04\x95": "<", b"\x95\x04\x12\xde": ">"}
_CHARSET: Final = re.compile(rb"Content-Type: *text/plain; *charset=([\w-]+)", re.IGNORECASE)
_PLURAL_RULE: Final = re.compile(r"^Plural-Forms:.*?\bplural *=([^;\n]+)", re.IGNORECASE | re.MULTILINE)
_PO_LINE: Final = re.compile(r'(msgctxt|msgid|msgid_plural|msgstr(?:\[\d\])?)?\s*("(?>(?:[^"\\]+|\\.)*)")')


@dataclass(frozen=True, slots=True)
class ParsedCatalog:
    """The translations in one catalogue file."""

    data: bytes
    messages: Mapping[str, tuple[str, ...]]
    """The translated forms by message id. As in a ``.mo`` file, a context is a prefix of the id."""
    plural_rule: Callable[[int], int] | None


def parse_catalog(data: bytes, name: str) -> ParsedCatalog:
    """Parse a catalogue, omitting fuzzy and obsolete entries. Raises ``ValueError`` if it is invalid or too large."""
    if len(data) > MAX_CATALOG_BYTES:
        raise ValueError(f"the catalogue is larger than {MAX_CATALOG_BYTES} bytes")
    messages = _parse_mo(data) if name.endswith(".mo") else _parse_po(data)
    rule = _PLURAL_RULE.search(messages.pop("", ("",))[0])
    # xgettext writes this placeholder.
    if rule is None or rule[1] == "EXPRESSION":
        return ParsedCatalog(data, messages, None)
    try:
        return ParsedCatalog(data, messages, c2py(rule[1].strip()))
    except ValueError, SyntaxError:
        raise ValueError("the Plural-Forms header has an invalid expression") from None


class _MessageCollector(Catalog):
    """A Babel catalogue that collects the entries of a ``.po`` file without parsing the file's header.

    Babel's header parser rejects some dates and names that GNU gettext accepts.
    """

    num_plurals = 10

    def __init__(self) -> None:
        super().__init__()
        self.forms: dict[str, tuple[str, ...]] = {}

    def __setitem__(self, id_: Any, message: Message) -> None:
        key = id_ if isinstance(id_, str) else id_[0]
        if message.context is not None:
            key = f"{message.context}{CONTEXT_SEPARATOR}{key}"
        if message.string and not (key and message.fuzzy):
            self.forms[key] = (message.string,) if isinstance(message.string, str) else tuple(message.string)


def _parse_po(data: bytes) -> dict[str, tuple[str, ...]]:
    try:
        text = decode_text(data)
    except ValueError:
        charset = _find_charset(data)
        if charset == "utf-8":
            raise
        text = _decode(data, charset)
    collector = _MessageCollector()
    try:
        PoFileParser(collector, abort_invalid=True).parse(_normalize_po_lines(text))
    except (PoFileError, IndexError) as error:
        location = f" near line {error.lineno + 1}" if isinstance(error, PoFileError) else ""
        raise ValueError(f"an entry{location} lacks its msgid or msgstr") from None
    return collector.forms


def _normalize_po_lines(text: str) -> Iterator[str]:
    # Babel would silently drop a character where a quote is missing.
    for number, line in enumerate(map(str.strip, re.split(r"\r\n?|\n", text)), 1):
        if not line or line.startswith("#"):
            yield line.replace("\t", " ")
        elif found := _PO_LINE.fullmatch(line):
            yield f"{found[1] or ''} {found[2]}"
        else:
            raise ValueError(f'line {number} is not of the form msgstr "text", with inner quotes written as \\"')


def _parse_mo(data: bytes) -> dict[str, tuple[str, ...]]:
    try:
        order = _BYTE_ORDERS[data[:4]]
        count, *tables = struct.unpack_from(f"{order}3I", data, 8)
        spans = [struct.unpack_from(f"{order}2I", data, table + 8 * row) for row in range(count) for table in tables]
    except KeyError, struct.error:
        raise ValueError("the file is not a compiled gettext catalogue") from None
    # The gettext module does not check the total, so overlapping entries could exhaust its memory.
    if sum(size for size, _ in spans) > len(data) or any(start + size > len(data) for size, start in spans):
        raise ValueError("the compiled catalogue is truncated or corrupt")
    charset = _find_charset(data)
    texts = [tuple(_decode(data[start : start + size], charset).split("\0")) for size, start in spans]
    return {ids[0]: forms for ids, forms in zip(texts[::2], texts[1::2], strict=True)}


def _find_charset(data: bytes) -> str:
    found = _CHARSET.search(data)
    if found:
        with suppress(LookupError):
            return codecs.lookup(found[1].decode()).name
    return "utf-8"


def _decode(data: bytes, charset: str) -> str:
    try:
        return data.decode(charset)
    except UnicodeError, LookupError:
        raise ValueError("the file is not UTF-8, and its Content-Type header does not name its charset") from None
