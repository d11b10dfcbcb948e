"""Pictures that a template's HTML shows by a path beside it: ``<img src="images/logo.png">``."""

from __future__ import annotations

import hashlib
import re
import threading
import unicodedata
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from html import unescape
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import unquote

from outbox_mail.mail.attachments.content import LoadedAttachment
from outbox_mail.mail.templates.file_cache import signature_of
from outbox_mail.mail.templates.html_tokenizer import attributes, pieces
from outbox_mail.mail.templates.names import is_picture_name
from outbox_mail.mail.templates.render_limits import LimitError
from outbox_mail.mail.templates.sources import AnyPath

MOST_IMAGES: Final = 20
MOST_IMAGE_BYTES: Final = 1_000_000
MOST_BYTES: Final = 5_000_000
"""Of one mail's pictures together."""

_TYPES: Final = {
    ".gif": "image/gif",
    ".jpeg": "image/jpeg",
    ".jpg": "image/jpeg",
    ".png": "image/png",
    ".webp": "image/webp",
}
# Nearly no mail has a path, and a few looks tell: first for a word, then for what makes it one. A pattern for each, in
# small letters, is many times as quick as one for all in any.
_NO_ADDRESS: Final = rb"""[ \t\r\n\f]*+["']?(?!["']|https?:|cid:|data:)"""
_PATHS: Final = {
    b"src": [re.compile(rb"srcset[ \t\r\n\f]*+="), re.compile(rb"src[ \t\r\n\f]*+=" + _NO_ADDRESS)],
    b"background": [re.compile(rb"background[ \t\r\n\f]*+=" + _NO_ADDRESS)],
    b"url(": [re.compile(rb"url\(" + _NO_ADDRESS)],
}
SHOWING: Final = tuple(word.decode() for word in _PATHS)
"""HTML without any of these, in small letters, shows no picture."""
_NAMES: Final = re.compile(r"src|background|url\(", re.IGNORECASE | re.ASCII)
_CSS_URL: Final = re.compile(r"""url\([ \t\r\n\f]*+(?:["']|&quot;|&#39;)?([^"'()&]+)""", re.IGNORECASE | re.ASCII)
_CANDIDATE: Final = re.compile(r"([^ \t\r\n\f,]+)[^,]*+")
"""One of ``srcset``: an address, and often its width or density."""
_SHOWING: Final = frozenset({"img", "input", "v:fill", "v:image", "v:imagedata"})
_MOST_KEPT: Final = 100
_MOST_LOOKED_FOR: Final = 100


class ImageError(LimitError):
    """A picture that a template shows can't go with the mail."""


class Images:
    """Reads pictures, and keeps them while their files stay as they are. Safe for threads."""

    def __init__(self, require_inside: Callable[[AnyPath], None] = lambda _path: None) -> None:
        """``require_inside`` raises where a file is a link that leads out of the templates' folders."""
        self._require_inside = require_inside
        self._kept: dict[AnyPath, tuple[object, bytes]] = {}
        self._lock = threading.Lock()

    def embed(self, html: str, folders: Sequence[AnyPath]) -> tuple[str, Mapping[str, LoadedAttachment]]:
        """``html`` with paths replaced by ``cid:``, and the pictures that it shows so, by path.

        A path means the file in the first of ``folders`` that has it; addresses of all other kinds (``https:``,
        ``cid:``, ``data:``, ``/…``) stay. Content ids follow from what the files hold.

        What an ``<img>`` shows must be there: raises ``ImageError`` that names the path as the template has it. A
        background, another resolution (``srcset``) or what Outlook alone shows stays as it is when there is no such
        file, or no room for it.
        """
        lowered = html.encode("utf-8", "replace").lower()
        # In bytes, which are never fewer than the characters before it.
        kinds = [kind for word, kinds in _PATHS.items() if word in lowered for kind in kinds]
        last = max((path.end() for kind in kinds for path in kind.finditer(lowered)), default=0)
        if not last:
            return html, {}
        places = list(_places(html, last))
        found: dict[str, LoadedAttachment | None] = {}
        for start, end, required in sorted(places, key=lambda place: not place.required):
            if (source := html[start:end]) in found:
                continue
            if required:
                found[source] = self._loaded(source, folders)
                if problem := _excess(found.values()):
                    raise ImageError(problem)
            elif len(found) < _MOST_LOOKED_FOR:
                found[source] = self._if_there(source, folders, beside=found.values())
        written: list[str] = []
        end = 0
        for place in sorted(places):
            if (image := found.get(html[place.start : place.end])) is not None:
                written += [html[end : place.start], f"cid:{image.content_id}"]
                end = place.end
        shown = {_path(source): image for source, image in found.items() if image is not None}
        return "".join([*written, html[end:]]), shown

    def _if_there(
        self, source: str, folders: Sequence[AnyPath], beside: Iterable[LoadedAttachment | None]
    ) -> LoadedAttachment | None:
        try:
            image = self._loaded(source, folders)
        except ImageError:
            return None
        return None if _excess([*beside, image]) else image

    def _loaded(self, source: str, folders: Sequence[AnyPath]) -> LoadedAttachment:
        path = _path(source)
        if not is_picture_name(path):
            raise ImageError(f"the picture {source[:100]!r} is no plain path below the template's folder")
        kind = _TYPES.get(f".{path.rpartition('.')[2].lower()}")
        if kind is None:
            raise ImageError(f"the picture {source[:100]!r} is none of {', '.join(sorted(_TYPES))}")
        # Files that come from macOS may have the accents beside their letters.
        forms = dict.fromkeys((path, unicodedata.normalize("NFD", path)))
        for file in [folder / form for folder in folders for form in forms]:
            if (data := self._read(file)) is not None:
                if len(data) > MOST_IMAGE_BYTES:
                    raise ImageError(f"the picture {source[:100]!r} has more than {MOST_IMAGE_BYTES} bytes")
                content_id = f"{hashlib.sha256(data).hexdigest()[:32]}@template"
                return LoadedAttachment(path.rpartition("/")[2], kind, data, content_id)
        raise ImageError(
            f"the picture {source[:100]!r} is neither in the template's folder nor below that of all templates"
        )

    def _read(self, path: AnyPath) -> bytes | None:
        signature = signature_of(path)
        if signature is None:
            return None
        kept = self._kept.get(path)
        if kept is not None and kept[0] == signature:
            return kept[1]
        self._require_inside(path)
        data = _bytes_of(path)
        if data is not None and len(data) <= MOST_IMAGE_BYTES:
            with self._lock:
                while len(self._kept) >= _MOST_KEPT:
                    del self._kept[next(iter(self._kept))]
                self._kept[path] = (signature, data)
        return data


def _bytes_of(path: AnyPath) -> bytes | None:
    if not isinstance(path, Path):
        return path.read_bytes()
    try:
        with path.open("rb") as file:
            return file.read(MOST_IMAGE_BYTES + 1)
    except OSError:
        return None


class _Place(NamedTuple):
    """Where a picture's path stands."""

    start: int
    end: int
    required: bool


def _places(html: str, last: int) -> Iterator[_Place]:
    for piece in pieces(html):
        if piece.start > last:
            return
        if piece.kind == "#style":
            yield from _found(_CSS_URL, html, piece.start, piece.end)
            continue
        if piece.kind.startswith("#") or _NAMES.search(html, piece.start, piece.end) is None:
            continue
        for name, start, end in attributes(html, piece):
            if name == "background" or (name == "src" and piece.kind in _SHOWING):
                if _is_path(html[start:end]):
                    yield _Place(start, end, required=piece.kind == "img")
            elif name == "srcset":
                yield from _found(_CANDIDATE, html, start, end)
            elif name == "style":
                yield from _found(_CSS_URL, html, start, end)


def _found(pattern: re.Pattern[str], html: str, start: int, end: int) -> Iterator[_Place]:
    for found in pattern.finditer(html, start, end):
        if _is_path(found[1]):
            yield _Place(*found.span(1), required=False)


def _is_path(source: str) -> bool:
    source = unescape(source).strip()
    return bool(source) and ":" not in source and source[0] not in "/#?\\"


def _path(source: str) -> str:
    """What a browser would ask for."""
    path = unquote(re.split("[?#]", unescape(source).strip(), maxsplit=1)[0])
    return unicodedata.normalize("NFC", path).removeprefix("./")


def _excess(images: Iterable[LoadedAttachment | None]) -> str | None:
    sizes = [len(image.data) for image in images if image is not None]
    if len(sizes) > MOST_IMAGES:
        return f"it shows more than {MOST_IMAGES} pictures of its own"
    return f"its pictures have more than {MOST_BYTES} bytes together" if sum(sizes) > MOST_BYTES else None
