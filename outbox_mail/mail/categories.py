"""The rules for an email that has a category."""

import re
from typing import Final

from outbox_mail.constants import SAMPLE_UNSUBSCRIBE_URL
from outbox_mail.errors import InvalidRequestError

_MAX_CHARS: Final = 100
# Without capitals, a person's choice cannot miss another spelling of its category.
_CATEGORY: Final = re.compile(rf"[a-z0-9][a-z0-9._-]{{0,{_MAX_CHARS - 1}}}")


def validate_category(value: object) -> str:
    """Return a category as a plain string, or raise ``InvalidRequestError``."""
    found = _CATEGORY.fullmatch(value) if isinstance(value, str) else None
    if found is None:
        raise InvalidRequestError(
            "category",
            f"must be 1 to {_MAX_CHARS} lowercase ASCII letters, digits, '.', '_' or '-', "
            "starting with a letter or digit",
            'Pass a name such as "newsletter"',
        )
    return str.__str__(value)


def get_sample_link(category: str | None) -> str | None:
    """Return the ``unsubscribe_url`` with which a stored email is previewed or checked."""
    return None if category is None else SAMPLE_UNSUBSCRIBE_URL


def require_one_recipient(count: int) -> None:
    """Raise ``InvalidRequestError`` unless an email that has a category has exactly one recipient."""
    if count != 1:
        raise InvalidRequestError(
            "category",
            f"the unsubscribe link is personal, but the email has {count} recipients",
            "Send one email to each person, without a Cc or Bcc",
        )
