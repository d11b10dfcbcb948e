"""Refuses keys that were formatted from an id that the database has not assigned yet."""

import re
from typing import Final

from outbox_mail.errors import InvalidRequestError

# Where an address begins cannot be told, so only its last word before the "@" counts as part of it.
_END_OF_ADDRESS: Final = re.compile(r"[^\W_]*@(?:[\w-]+\.)*[^\W_]+")
_NONE_BETWEEN_PUNCTUATION: Final = re.compile(r"(?:^|[-_.:,;/|#=+])None(?:$|[-_.:,;/|#=+])")


def refuse_missing_id(field: str, name: str) -> None:
    """Raise ``InvalidRequestError`` if "None" is a whole part of ``name``, as in ``order-None-confirmed``.

    Keys also hold customers' data, so "None" is accepted before an "@", in a domain or longer word, and by a space.
    """
    if "None" in name and _NONE_BETWEEN_PUNCTUATION.search(remove_addresses(name)):
        raise InvalidRequestError(
            field,
            "has 'None' in place of an id, so different records would share it",
            "If the database assigns the id, call session.flush() first. If the value is optional, leave it out",
        )


def remove_addresses(name: str) -> str:
    """Return a key without the parts that certainly belong to an email address."""
    return _END_OF_ADDRESS.sub("@", name)
