"""Match a Content-ID with the ``cid:`` URLs of an HTML body (RFC 2392)."""

import re
from urllib.parse import quote


def references_content_id(html: str, content_id: str) -> bool:
    """Return whether the HTML has a ``cid:`` URL for this id, which is given without angle brackets."""
    pattern = f"{re.escape(content_id)}|{re.escape(quote(content_id, safe=''))}"
    return re.search(rf"(?i:cid):(?:{pattern})(?![A-Za-z0-9._+@%-])", html) is not None
