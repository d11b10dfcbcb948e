"""Read ``OUTBOX_MAIL_SCHEMA``, in the same way for producers, services and migrations."""

import os
import re
from functools import cache
from typing import Final

from outbox_mail.config.django_settings import read_variable
from outbox_mail.config.environment import clean_environment_value
from outbox_mail.errors import UsageError

SCHEMA_VARIABLE: Final = "OUTBOX_MAIL_SCHEMA"
DEFAULT_SCHEMA: Final = "outbox_mail"
"""The schema of a new outbox. It is not ``outbox``, because ``"$user"`` would put that on a role's search path."""


def read_schema() -> str:
    """Return the schema that the variable names, or an empty string if it is not set."""
    for name in _list_variable_spellings():
        if value := read_variable(name):
            return clean_environment_value(value)
    return ""


@cache
def _list_variable_spellings() -> tuple[str, ...]:
    # The names of settings are case-insensitive, but searching the environment for every statement would be slow.
    others = [name for name in os.environ if name.upper() == SCHEMA_VARIABLE and name != SCHEMA_VARIABLE]
    return (SCHEMA_VARIABLE, *others)


def is_valid_schema_name(name: str) -> bool:
    """Return whether the name is an identifier made of lowercase letters, digits and underscores."""
    return re.fullmatch(r"[a-z_][a-z0-9_]{0,62}", name) is not None


def quote_schema(name: str) -> str:
    """Return the schema name quoted for use in SQL. Raises ``UsageError`` if it is not valid."""
    if not is_valid_schema_name(name):
        raise UsageError(
            "schema", f"{name[:70]!r} is not a valid schema name", "Use lowercase letters, digits and underscores"
        )
    return f'"{name}"'
