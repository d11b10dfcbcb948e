"""Parse the ``feedback_secrets`` setting."""

import re
from typing import Final

MIN_SECRET_LENGTH: Final = 16


def parse_feedback_secrets(text: str) -> dict[str, tuple[str, ...]]:
    """Return the secrets for each provider name, from ``provider:secret`` entries separated by commas or newlines.

    Raises ``ValueError`` for an invalid entry. The message gives the entry's position and never its content.
    """
    secrets: dict[str, tuple[str, ...]] = {}
    for position, entry in enumerate(filter(str.strip, re.split(r"[,\n]", text)), 1):
        name, _, secret = (part.strip() for part in entry.partition(":"))
        if not name or len(secret) < MIN_SECRET_LENGTH:
            raise ValueError(
                f"entry {position} must be provider:secret, with a secret of at least {MIN_SECRET_LENGTH} characters"
            )
        secrets[name] = (*secrets.get(name, ()), secret)
    return secrets
