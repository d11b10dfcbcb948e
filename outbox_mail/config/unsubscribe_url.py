"""Validates the public URL of the unsubscribe page."""

import re
from typing import Final

# RFC 8058 requires HTTPS. The length keeps the header within one line, because a folded URL breaks in some clients.
_URL: Final = re.compile(
    r"(https://[a-z0-9]([a-z0-9.-]*[a-z0-9])?|http://(([a-z0-9-]+\.)*localhost|127\.0\.0\.1|\[::1\]))"
    r"(:[0-9]{1,5})?(/[a-z0-9._~%/-]*)?",
    re.ASCII | re.IGNORECASE,
)
_MAX_CHARS: Final = 500


def normalize_unsubscribe_url(url: str) -> str:
    """Return the URL to which a token is appended, which ends in a slash. Raises ``ValueError`` if it is invalid."""
    if len(url) > _MAX_CHARS or not _URL.fullmatch(url):
        raise ValueError(
            f"must be an https:// URL of up to {_MAX_CHARS} ASCII characters, without a login, query or fragment, "
            "such as https://shop.example/unsubscribe/. Only localhost may use http://"
        )
    return url.removesuffix("/") + "/"
