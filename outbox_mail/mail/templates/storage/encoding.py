"""Decode template files, including HTML in legacy code pages."""

import codecs
import re
from typing import Final

from outbox_mail.config.files import decode_text

_HEAD_CHARS: Final = 4096
"""The number of leading characters searched for a charset. Browsers scan 1024 bytes, but comments may come first."""
_DECLARATION: Final = re.compile(r"""(<meta\b[^>]{0,200}?\bcharset\s*=\s*["']?\s*)([A-Za-z0-9_:.-]+)""", re.IGNORECASE)
_UTF_8: Final = frozenset({"utf-8", "utf8"})
_AS_WINDOWS: Final = {"iso-8859-1": "cp1252", "latin1": "cp1252", "us-ascii": "cp1252", "iso-8859-9": "cp1254"}
"""Labels that denote Windows code pages: https://encoding.spec.whatwg.org/#names-and-labels"""
_CODE_PAGES: Final = ("cp", "iso8859", "koi8", "gb", "big5", "shift_jis", "euc_", "iso2022")


def decode_template_file(data: bytes, name: str) -> str:
    """Decode the bytes of a template file and return its text.

    An HTML file that is not valid Unicode is decoded with the charset in its ``<meta>`` tag. That tag is then
    changed to UTF-8, in which the email is sent. Raises ``ValueError`` if decoding fails. A charset is never
    guessed.
    """
    if not name.lower().endswith((".html", ".htm")):
        return decode_text(data)
    try:
        text = decode_text(data)
    except ValueError:
        code_page = _find_declared_charset(data)
        if code_page is None:
            raise
        try:
            text = data.decode(code_page)
        except UnicodeDecodeError as error:
            raise ValueError(
                f"the file is not valid {code_page}, although it declares that charset (invalid byte at offset "
                f"{error.start})"
            ) from None
    return _DECLARATION.sub(_replace_charset_with_utf8, text[:_HEAD_CHARS], count=1) + text[_HEAD_CHARS:]


def _find_declared_charset(data: bytes) -> str | None:
    found = _DECLARATION.search(data[:_HEAD_CHARS].decode("latin-1"))
    if found is None:
        return None
    label = found[2].lower()
    try:
        name = codecs.lookup(_AS_WINDOWS.get(label, label)).name
    except LookupError:
        return None
    return name if name.startswith(_CODE_PAGES) else None


def _replace_charset_with_utf8(found: re.Match[str]) -> str:
    return found[0] if found[2].lower() in _UTF_8 else f"{found[1]}utf-8"
