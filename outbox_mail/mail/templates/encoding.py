"""The text of template files, HTML in older code pages included."""

from __future__ import annotations

import codecs
import re
from typing import Final

from outbox_mail.config.files import text_of

_HEAD: Final = 4096
"""Characters. Browsers look through 1024 bytes, but not past a template's comments."""
_DECLARATION: Final = re.compile(r"""(<meta\b[^>]{0,200}?\bcharset\s*=\s*["']?\s*)([A-Za-z0-9_:.-]+)""", re.IGNORECASE)
_UTF_8: Final = frozenset({"utf-8", "utf8"})
_AS_WINDOWS: Final = {"iso-8859-1": "cp1252", "latin1": "cp1252", "us-ascii": "cp1252", "iso-8859-9": "cp1254"}
"""These labels mean the code pages of Windows: https://encoding.spec.whatwg.org/#names-and-labels"""
_CODE_PAGES: Final = ("cp", "iso8859", "koi8", "gb", "big5", "shift_jis", "euc_", "iso2022")


def source_text(data: bytes, name: str) -> str:
    """The text of the file ``name``: as ``text_of``, and HTML also in the code page that it declares.

    HTML declares UTF-8 then, which is what its mail goes out in. Raises ``ValueError`` as ``text_of``: a code page is
    never guessed.
    """
    if not name.lower().endswith((".html", ".htm")):
        return text_of(data)
    try:
        text = text_of(data)
    except ValueError:
        if (code_page := _declared(data)) is None:
            raise
        try:
            text = data.decode(code_page)
        except UnicodeDecodeError as error:
            raise ValueError(f"it is not {code_page}, which it declares (byte {error.start})") from None
    return _DECLARATION.sub(_as_utf_8, text[:_HEAD], count=1) + text[_HEAD:]


def _declared(data: bytes) -> str | None:
    found = _DECLARATION.search(data[:_HEAD].decode("latin-1"))
    if found is None:
        return None
    label = found[2].lower()
    try:
        name = codecs.lookup(_AS_WINDOWS.get(label, label)).name
    except LookupError:
        return None
    return name if name.startswith(_CODE_PAGES) else None


def _as_utf_8(found: re.Match[str]) -> str:
    return found[0] if found[2].lower() in _UTF_8 else f"{found[1]}utf-8"
