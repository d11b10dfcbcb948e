"""Percent-encode URLs as a browser does, for places where a space would end them, such as plain text and headers."""

import re
from typing import Final
from urllib.parse import quote

_CONTROLS_AND_SPACE: Final = "".join(map(chr, range(0x21)))
_TABS_AND_NEWLINES: Final = re.compile(r"[\t\n\r]")
_HTTP_URL: Final = re.compile(r"(https?:[/\\]*[^/\\?#]*)([^?#]*)([^#]*)(.*)", re.IGNORECASE)
_PHONE_OR_ADDRESSES: Final = re.compile(r"(?:tel|mailto):[^?]*", re.IGNORECASE)
_UNSAFE: Final = re.compile(r'[^!-~]|["<>`]')
_UNSAFE_IN_ORIGIN: Final = re.compile(r'[\s\x00-\x1f\x7f"<>]')
_UNSAFE_IN_PATH: Final = re.compile(r'[^!-~]|["<>`{}]')
_UNSAFE_IN_QUERY: Final = re.compile(r"""[^!-~]|["<>']""")


def encode_url(url: str) -> str:
    """Return the URL without the characters that a browser would remove or percent-encode before requesting it.

    Existing escapes and international domain names are kept. See https://url.spec.whatwg.org/#url-parsing.
    """
    url = _TABS_AND_NEWLINES.sub("", url.strip(_CONTROLS_AND_SPACE))
    target = _PHONE_OR_ADDRESSES.match(url)
    if target is not None:
        # Spaces only group the digits or separate the addresses, and not every application decodes them.
        url = "".join(target[0].split()) + url[target.end() :]
    parts = _HTTP_URL.fullmatch(url)
    if parts is None:
        return _percent_encode(_UNSAFE, url)
    origin, path, query, fragment = parts.groups()
    return (
        _percent_encode(_UNSAFE_IN_ORIGIN, origin)
        + _percent_encode(_UNSAFE_IN_PATH, path.replace("\\", "/"))
        + _percent_encode(_UNSAFE_IN_QUERY, query)
        + _percent_encode(_UNSAFE, fragment)
    )


def _percent_encode(unsafe: re.Pattern[str], text: str) -> str:
    return unsafe.sub(lambda found: quote(found[0], errors="replace"), text)
