"""Refuses keys and entity ids that were formatted from an id that the database has not assigned yet."""

import re
from typing import Final

from outbox_mail.errors import InvalidRequestError

_FIELD_SEPARATOR: Final = re.compile(r"[:,;]")
_NONE_BETWEEN_PUNCTUATION: Final = re.compile(r"(?:^|[-_.:/|#=+])None(?:$|[-_.:/|#=+])")


def refuse_missing_id(field: str, name: str) -> None:
    """Raise ``InvalidRequestError`` if "None" is a whole part of ``name``, as in ``order-None-confirmed``.

    Names also hold customers' data, so "None" is accepted in an email address, in a longer word and next to a space.
    """
    if "None" in name and _NONE_BETWEEN_PUNCTUATION.search(remove_addresses(name)):
        raise InvalidRequestError(
            field,
            "has 'None' in place of an id, so different records would share it",
            "If the database assigns the id, call session.flush() first. If the value is optional, leave it out",
        )


def remove_addresses(name: str) -> str:
    """Return the fields of a key that hold no email address, separated by colons."""
    return ":".join(part for part in _FIELD_SEPARATOR.split(name) if "@" not in part)
