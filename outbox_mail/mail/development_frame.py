"""The development tools display email with working links and images, but without scripts or forms."""

import re
from typing import Final

SANDBOX: Final = "allow-popups allow-popups-to-escape-sandbox"
"""The iframe's ``sandbox`` attribute. A linked page opens outside the sandbox, so that its own form works."""
POLICY: Final = (
    f"sandbox {SANDBOX}; default-src 'none'; img-src data: http: https:; style-src 'unsafe-inline'; font-src data:; "
    "base-uri 'none'; frame-ancestors 'self'"
)
"""The Content-Security-Policy of the email's page."""

_LINK_TAG: Final = re.compile(r"<(?:a|area)(?=\s)", re.IGNORECASE)


def open_links_in_new_tab(html: str) -> str:
    """Return the HTML with every link opening in a new tab, whichever target the email gives it."""
    # Browsers use the first of two attributes with the same name. Quotes would end an enclosing attribute's value.
    return _LINK_TAG.sub(r"\g<0> target=_blank rel=noopener", html)
