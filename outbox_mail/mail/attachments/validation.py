"""Validate the filename, content type and Content-ID of an attachment.

Each validator returns the normalized value, or raises ``ValueError`` if the value is invalid.
"""

import re
import unicodedata
from typing import Final

MAX_FILENAME: Final = 200
DEFAULT_CONTENT_TYPE: Final = "application/octet-stream"

# Control characters, and bidirectional controls, which can disguise "exe" as "pdf".
_UNSAFE: Final = re.compile(r"[\x00-\x1f\x7f-\x9f\u200e\u200f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")
_CONTROLS: Final = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028\u2029]+")
_FOLDER_SEPARATORS: Final = re.compile(r"[/\\]")
_EXTENSION: Final = re.compile(r"(?:\.[A-Za-z0-9]{1,10}){0,2}\Z")
_NAME: Final = r"[A-Za-z0-9!#$&^_.+-]{1,100}"
_CONTENT_TYPE: Final = re.compile(
    rf'{_NAME}/{_NAME}(?:[ \t]*;[ \t]*{_NAME}=(?:{_NAME}|"{_NAME}")){{0,5}}[ \t]*(?:;[ \t]*)?'
)
_CONTENT_ID: Final = re.compile(r"[A-Za-z0-9](?:[A-Za-z0-9._+@-]{0,198}[A-Za-z0-9])?")


def clean_filename(name: str) -> str:
    """Return the closest name that ``validate_filename()`` accepts. A valid name is only normalized.

    File names often contain customers' data, such as ``Invoice 2026/17.pdf``, so no string is rejected.
    """
    lines = [line for line in _CONTROLS.split(name) if line]
    name = _UNSAFE.sub("", " ".join(lines))
    name = unicodedata.normalize("NFC", _FOLDER_SEPARATORS.sub("_", name))
    if len(name) > MAX_FILENAME:
        extension = _EXTENSION.findall(name)[0]
        name = name[: MAX_FILENAME - len(extension)] + extension
    if not name.strip() or not name.strip("."):
        return "attachment"
    return name


def validate_filename(value: object) -> str:
    """Validate an attachment's filename and return it in Unicode NFC form. The name must not include a folder.

    Without normalization, accented names created on macOS display incorrectly on Windows.
    """
    value = unicodedata.normalize("NFC", _require_string(value))
    if not value.strip() or value.strip(".") == "":
        raise ValueError("the filename is empty")
    if len(value) > MAX_FILENAME:
        raise ValueError(f"the filename is too long ({len(value)} characters); the limit is {MAX_FILENAME}")
    if _UNSAFE.search(value):
        raise ValueError("the filename has a line break, a control character or a text direction override")
    if "/" in value or "\\" in value:
        raise ValueError("the filename must not include a folder")
    return value


def validate_content_type(value: object) -> str:
    """Validate a MIME type such as ``text/csv; charset=utf-8`` (RFC 6838), and return it without quotes."""
    value = _require_string(value)
    if not _CONTENT_TYPE.fullmatch(value):
        raise ValueError(f"{value[:80]!r} is not a media type such as text/csv or application/pdf")
    # RFC 2046 forbids base64 for multipart/* and message/* parts, so they cannot be attached as binary data.
    if value.lower().startswith(("multipart/", "message/")):
        raise ValueError(f"content of type {value[:80]!r} can't be attached as a file")
    return value.replace('"', "").rstrip("; \t")


def validate_content_id(value: object) -> str:
    """Validate and return the Content-ID of an inline image. The id must not include angle brackets."""
    value = _require_string(value)
    if not _CONTENT_ID.fullmatch(value):
        raise ValueError("the Content-ID may contain only letters, digits, '.', '_', '+', '@' and '-'")
    return value


def _require_string(value: object) -> str:
    if not isinstance(value, str):
        raise ValueError(f"expected a string, got {type(value).__name__}")  # noqa: TRY004 - one kind of error for callers
    return value


def guess_content_type(name: str) -> str:
    """Guess the media type from the file extension, independently of the platform."""
    return _TYPES_BY_EXTENSION.get(name.rpartition(".")[2].lower(), DEFAULT_CONTENT_TYPE)


def guess_extension(media_type: str) -> str | None:
    """Return the usual file extension of a media type, without its dot, or None if the type has none."""
    return _EXTENSIONS_BY_TYPE.get(media_type)


# ``mimetypes`` varies with the host and Python version, but a row must always produce the same email.
_OFFICE: Final = "application/vnd.openxmlformats-officedocument"
_OPENDOCUMENT: Final = "application/vnd.oasis.opendocument"
_TYPES_BY_EXTENSION: Final = {
    "avif": "image/avif",
    "bmp": "image/bmp",
    "csv": "text/csv",
    "doc": "application/msword",
    "docx": f"{_OFFICE}.wordprocessingml.document",
    "gif": "image/gif",
    "heic": "image/heic",
    "htm": "text/html",
    "html": "text/html",
    "ics": "text/calendar",
    "jpeg": "image/jpeg",
    "jpg": "image/jpeg",
    "json": "application/json",
    "m4a": "audio/mp4",
    "md": "text/markdown",
    "mov": "video/quicktime",
    "mp3": "audio/mpeg",
    "mp4": "video/mp4",
    "odp": f"{_OPENDOCUMENT}.presentation",
    "ods": f"{_OPENDOCUMENT}.spreadsheet",
    "odt": f"{_OPENDOCUMENT}.text",
    "pdf": "application/pdf",
    "pkpass": "application/vnd.apple.pkpass",
    "png": "image/png",
    "ppt": "application/vnd.ms-powerpoint",
    "pptx": f"{_OFFICE}.presentationml.presentation",
    "rtf": "application/rtf",
    "svg": "image/svg+xml",
    "tif": "image/tiff",
    "tiff": "image/tiff",
    "txt": "text/plain",
    "vcf": "text/vcard",
    "wav": "audio/wav",
    "webp": "image/webp",
    "xls": "application/vnd.ms-excel",
    "xlsx": f"{_OFFICE}.spreadsheetml.sheet",
    "xml": "application/xml",
    "zip": "application/zip",
}
# Adding these types to the table above would change the emails that existing rows produce.
_EXTENSIONS_BY_TYPE: Final = {media_type: extension for extension, media_type in _TYPES_BY_EXTENSION.items()} | {
    "application/gzip": "gz",
    "application/ics": "ics",
    "application/x-pdf": "pdf",
    "application/x-zip-compressed": "zip",
    "audio/mp3": "mp3",
    "message/rfc822": "eml",
    "text/x-vcard": "vcf",
    "text/xml": "xml",
}
