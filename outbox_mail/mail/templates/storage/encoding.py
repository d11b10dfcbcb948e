"""Turn the bytes of a template file into text, whose HTML declares the UTF-8 in which the email is sent."""

import re
from contextlib import suppress
from typing import Final

from outbox_mail.config.files import decode_text

_HTML_SUFFIXES: Final = (".html", ".htm")
_HEAD_CHARS: Final = 4096
"""The number of leading characters searched for a charset. Browsers scan 1024 bytes, but comments may come first."""
_DECLARATION: Final = re.compile(r"""(<meta\b[^>]{0,200}?\bcharset\s*=\s*["']?\s*)([A-Za-z0-9_:.-]+)""", re.IGNORECASE)
_UTF_8: Final = frozenset({"utf-8", "utf8"})
_AS_WINDOWS: Final = {"iso-8859-1": "cp1252", "latin1": "cp1252", "us-ascii": "cp1252", "iso-8859-9": "cp1254"}
"""Labels that denote Windows code pages: https://encoding.spec.whatwg.org/#names-and-labels"""


def decode_template_file(data: bytes, name: str) -> str:
    """Return the text of a template file. Raises ``ValueError`` as ``decode_text()`` does."""
    text = decode_text(data)
    if not name.lower().endswith(_HTML_SUFFIXES):
        return text
    # An editor that saves a page as UTF-8 leaves its <meta> tag unchanged, and some email clients obey that tag.
    return _DECLARATION.sub(_replace_charset_with_utf8, text[:_HEAD_CHARS], count=1) + text[_HEAD_CHARS:]


def convert_stored_file(data: bytes, name: str) -> bytes:
    """Return a file from ``email_template_files`` in an encoding that ``decode_template_file()`` reads.

    Versions are immutable, and the table can hold HTML in the code page that its ``<meta>`` tag declares.
    """
    declaration = _DECLARATION.search(data[:_HEAD_CHARS].decode("latin-1"))
    if declaration is None or not name.lower().endswith(_HTML_SUFFIXES):
        return data
    try:
        decode_text(data)
    except ValueError:
        label = declaration[2].lower()
        # Rendering reports a file that is invalid in this charset too, so that it breaks no other template.
        with suppress(ValueError, LookupError):
            return data.decode(_AS_WINDOWS.get(label, label)).encode()
    return data


def _replace_charset_with_utf8(found: re.Match[str]) -> str:
    return found[0] if found[2].lower() in _UTF_8 else f"{found[1]}utf-8"
