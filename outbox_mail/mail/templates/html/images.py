"""Embed the images that a template references by relative path: ``<img src="images/logo.png">``."""

import hashlib
import re
import threading
import unicodedata
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from html import unescape
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import unquote

from outbox_mail.mail.attachments.content import LoadedAttachment
from outbox_mail.mail.templates.html.html_tokenizer import iter_attributes, tokenize_html
from outbox_mail.mail.templates.names import is_valid_image_path
from outbox_mail.mail.templates.render_limits import RenderLimitError
from outbox_mail.mail.templates.storage.file_cache import read_file_fingerprint
from outbox_mail.mail.templates.storage.sources import AnyPath
from outbox_mail.mail.urls import encode_url

MAX_IMAGES: Final = 20
MAX_IMAGE_BYTES: Final = 1_000_000
MAX_TOTAL_BYTES: Final = 5_000_000
"""The limit on the total size of one email's images."""

_TYPES: Final = {
    ".gif": "image/gif",
    ".jpeg": "image/jpeg",
    ".jpg": "image/jpeg",
    ".png": "image/png",
    ".webp": "image/webp",
}
# A fast precheck, since few emails have relative paths: search for a keyword, then for its pattern. Separate patterns
# on lowercased text are many times faster than one case-insensitive pattern.
_NOT_A_URL: Final = rb"""[ \t\r\n\f]*+["']?(?!["']|https?:|cid:|data:)"""
_PATHS: Final = {
    b"src": [re.compile(rb"srcset[ \t\r\n\f]*+="), re.compile(rb"src[ \t\r\n\f]*+=" + _NOT_A_URL)],
    b"background": [re.compile(rb"background[ \t\r\n\f]*+=" + _NOT_A_URL)],
    b"url(": [re.compile(rb"url\(" + _NOT_A_URL)],
}
IMAGE_KEYWORDS: Final = tuple(word.decode() for word in _PATHS)
"""Lowercase keywords, at least one of which appears in any HTML that references an image."""
_NAMES: Final = re.compile(r"src|background|url\(", re.IGNORECASE | re.ASCII)
_CSS_URL: Final = re.compile(
    r"""url\([ \t\r\n\f]*+(?P<quote>["']|&quot;|&#39;)?"""
    r"""(?P<url>(?(quote).{0,500}?(?=(?P=quote))|[^"'()&]+))""",
    re.IGNORECASE | re.ASCII,
)
"""A URL in CSS. Between quotes, it may contain parentheses and the other kind of quote."""
_CANDIDATE: Final = re.compile(r"(?P<url>[^ \t\r\n\f,]+)[^,]*+")
"""One ``srcset`` candidate: a URL, optionally followed by a width or density."""
_JINJA_COMMENT: Final = re.compile(r"\{#.*?#\}", re.DOTALL)
_IMAGE_TAGS: Final = frozenset({"img", "input", "v:fill", "v:image", "v:imagedata"})
_MAX_CACHED: Final = 100
_MAX_LOOKUPS: Final = 1000
_MAX_URL_CHARS: Final = 4000


class ImageEmbeddingError(RenderLimitError):
    """Raised when an image that a template references cannot be embedded in the email."""


class ImageEmbedder:
    """Embeds a template's images in an email, and caches them until their files change. It is thread-safe."""

    def __init__(self, require_inside: Callable[[AnyPath], None] = lambda _path: None) -> None:
        """Create an embedder with an empty image cache.

        ``require_inside`` is a callback that must raise an exception if a path leads outside the template folders.
        """
        self._require_inside = require_inside
        self._cache: dict[AnyPath, tuple[object, bytes]] = {}
        self._lock = threading.Lock()

    def embed(
        self, html: str, folders: Sequence[AnyPath], sources: Iterable[str] = ()
    ) -> tuple[str, Mapping[str, LoadedAttachment]]:
        """Replace relative image paths with ``cid:`` URLs. Return the new HTML and a dict of the images by path.

        A path resolves to the first of ``folders`` that has the file. Other URLs (``https:``, ``cid:``, ``data:``,
        ``/…``) are unchanged. Content ids are derived from the file contents.

        ``sources`` are the texts of the template's files. ``ImageEmbeddingError`` is raised if an ``<img>`` path that
        is written in one of them is missing or exceeds the limits. Any other such path is left unchanged, because it is
        a decoration or may come from a customer.
        """
        lowered = html.encode("utf-8", "replace").lower()
        # ``last`` is a byte offset, which is a safe upper bound for the character offset.
        kinds = [kind for word, kinds in _PATHS.items() if word in lowered for kind in kinds]
        last = max((path.end() for kind in kinds for path in kind.finditer(lowered)), default=0)
        if not last:
            return html, {}
        spans = list(_find_path_spans(html, last))
        found: dict[str, LoadedAttachment | None] = {}
        required = find_literal_image_paths(sources)

        def is_required(span: _PathSpan) -> bool:
            return span.is_img_src and _normalize_path(html[span.start : span.end]) in required

        # The most important images come first, so that the others cannot use up the limits.
        for span in sorted(spans, key=lambda span: (not is_required(span), not span.is_img_src)):
            source = html[span.start : span.end]
            if source in found:
                continue
            if is_required(span):
                found[source] = self._load_image(source, folders)
                problem = _describe_exceeded_limit(found.values())
                if problem:
                    raise ImageEmbeddingError(problem)
            elif len(found) < _MAX_LOOKUPS:
                found[source] = self._load_optional_image(source, folders, others=found.values())
        embedded = {_normalize_path(source): image for source, image in found.items() if image is not None}
        return _insert_content_ids(html, spans, found), embedded

    def _load_optional_image(
        self, source: str, folders: Sequence[AnyPath], others: Iterable[LoadedAttachment | None]
    ) -> LoadedAttachment | None:
        try:
            image = self._load_image(source, folders)
        except ImageEmbeddingError:
            return None
        return None if _describe_exceeded_limit([*others, image]) else image

    def _load_image(self, source: str, folders: Sequence[AnyPath]) -> LoadedAttachment:
        path = _normalize_path(source)
        # The query string may hold a parameter, which an error must not quote.
        source = source.partition("?")[0].partition("#")[0]
        if not is_valid_image_path(path):
            raise ImageEmbeddingError(
                f"the image {source[:100]!r} must be a plain path inside the template's folder, such as images/logo.png"
            )
        kind = _TYPES.get(f".{path.rpartition('.')[2].lower()}")
        if kind is None:
            raise ImageEmbeddingError(
                f"the extension of the image {source[:100]!r} must be one of {', '.join(sorted(_TYPES))}"
            )
        # Filenames from macOS may be in decomposed form (NFD).
        forms = dict.fromkeys((path, unicodedata.normalize("NFD", path)))
        for file in [folder / form for folder in folders for form in forms]:
            data = self._read_cached_file(file)
            if data is not None:
                if len(data) > MAX_IMAGE_BYTES:
                    raise ImageEmbeddingError(
                        f"the image {source[:100]!r} is too large (more than {MAX_IMAGE_BYTES} bytes)"
                    )
                content_id = f"{hashlib.sha256(data).hexdigest()[:32]}@template"
                return LoadedAttachment(path.rpartition("/")[2], kind, data, content_id)
        raise ImageEmbeddingError(
            f"the image {source[:100]!r} is neither in the template's folder nor in the root template folder"
        )

    def _read_cached_file(self, path: AnyPath) -> bytes | None:
        signature = read_file_fingerprint(path)
        if signature is None:
            return None
        cached = self._cache.get(path)
        if cached is not None and cached[0] == signature:
            return cached[1]
        self._require_inside(path)
        data = _read_bytes(path)
        if data is not None and len(data) <= MAX_IMAGE_BYTES:
            with self._lock:
                while len(self._cache) >= _MAX_CACHED:
                    del self._cache[next(iter(self._cache))]
                self._cache[path] = (signature, data)
        return data


def find_literal_image_paths(sources: Iterable[str]) -> set[str]:
    """Return the relative ``<img>`` paths that are written in full in the given template sources."""
    return {path for source in sources for path in _find_literal_paths(source)}


@lru_cache(maxsize=256)
def _find_literal_paths(source: str) -> frozenset[str]:
    source = _JINJA_COMMENT.sub("", source)
    urls = [source[span.start : span.end] for span in _find_path_spans(source, len(source)) if span.is_img_src]
    return frozenset(path for path in map(_normalize_path, urls) if "{" not in path)


def _read_bytes(path: AnyPath) -> bytes | None:
    if not isinstance(path, Path):
        return path.read_bytes()
    try:
        with path.open("rb") as file:
            return file.read(MAX_IMAGE_BYTES + 1)
    except OSError:
        return None


class _PathSpan(NamedTuple):
    """The position of an image path in the HTML."""

    start: int
    end: int
    is_img_src: bool


def _insert_content_ids(html: str, spans: Iterable[_PathSpan], images: Mapping[str, LoadedAttachment | None]) -> str:
    """Return the HTML with a ``cid:`` URL in place of each path whose image was loaded."""
    output: list[str] = []
    end = 0
    for span in sorted(spans):
        image = images.get(html[span.start : span.end])
        if image is not None:
            output += [html[end : span.start], f"cid:{image.content_id}"]
            end = span.end
    return "".join([*output, html[end:]])


def _find_path_spans(html: str, last: int) -> Iterator[_PathSpan]:
    for token in tokenize_html(html):
        if token.start > last:
            return
        if token.kind == "#style":
            yield from _find_paths_by_pattern(_CSS_URL, html, token.start, token.end)
            continue
        if token.kind.startswith("#") or _NAMES.search(html, token.start, token.end) is None:
            continue
        for name, start, end in iter_attributes(html, token):
            if name == "background" or (name == "src" and token.kind in _IMAGE_TAGS):
                if _is_relative_path(html[start:end]):
                    yield _PathSpan(start, end, is_img_src=token.kind == "img")
            elif name == "srcset":
                yield from _find_paths_by_pattern(_CANDIDATE, html, start, end)
            elif name == "style":
                yield from _find_paths_by_pattern(_CSS_URL, html, start, end)


def _find_paths_by_pattern(pattern: re.Pattern[str], html: str, start: int, end: int) -> Iterator[_PathSpan]:
    for found in pattern.finditer(html, start, end):
        if _is_relative_path(found["url"]):
            yield _PathSpan(*found.span("url"), is_img_src=False)


def _is_relative_path(source: str) -> bool:
    # unescape() raises ValueError for a character reference with thousands of digits.
    if len(source) > _MAX_URL_CHARS:
        return False
    source = unescape(source).strip()
    return bool(source) and ":" not in source and source[0] not in "/#?\\"


def _normalize_path(source: str) -> str:
    """Convert a relative image URL to a file path by decoding escapes and removing the query string and fragment."""
    path = unquote(re.split("[?#]", encode_url(unescape(source).strip()), maxsplit=1)[0])
    return unicodedata.normalize("NFC", path).removeprefix("./")


def _describe_exceeded_limit(images: Iterable[LoadedAttachment | None]) -> str | None:
    sizes = [len(image.data) for image in images if image is not None]
    if len(sizes) > MAX_IMAGES:
        return f"the template embeds more than {MAX_IMAGES} images"
    if sum(sizes) > MAX_TOTAL_BYTES:
        return f"the images total more than {MAX_TOTAL_BYTES} bytes"
    return None
