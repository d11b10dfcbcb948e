"""The names of accounts, and of the providers that belong to one account. An account is a tenant of the application.

Limits, threads and circuit breakers are keyed by a provider's name. A provider that belongs to one account therefore
has the *full name* ``provider/account``, such as ``erp/acme``. A configured name never contains a slash.
"""

from __future__ import annotations

from typing import Final

MAX_ACCOUNT_CHARS: Final = 100
ACCOUNT_PATTERN: Final = f"[A-Za-z0-9][A-Za-z0-9._-]{{0,{MAX_ACCOUNT_CHARS - 1}}}"
"""The regular expression for an account, in Python and PostgreSQL. Accounts are logged, so it excludes addresses."""

OWN_EMAIL_PROVIDER: Final = "account"
"""The first part of the full name of an account's own email provider, whatever its type."""
DEFAULT_ACCOUNT_CONCURRENCY: Final = 4

IS_ACCOUNT_PROVIDER_HOLD: Final = "(h.scope = 'provider' AND split_part(h.value, '/', 2) <> '')"
"""The SQL condition that the hold aliased as ``h`` is the circuit breaker or throttle of one account's provider."""
IS_ACCOUNT_HOLD: Final = f"(h.scope = 'account' OR {IS_ACCOUNT_PROVIDER_HOLD})"
"""The SQL condition that the hold aliased as ``h`` concerns one account only."""


def join_provider_name(provider: str, account: str | None) -> str:
    """Return the full name of an account's provider. The messages without an account share ``provider/``."""
    return f"{provider}/{account or ''}"


def split_provider_name(name: str) -> tuple[str, str | None]:
    """Return the configured name of a provider, and the account to which it belongs, if any."""
    provider, _, account = name.partition("/")
    return provider, account or None


def build_full_name_sql(route: str | None, account: str = "m.account") -> str:
    """Return the SQL for the full name of the own provider of the message ``m``. It is NULL without an account."""
    provider = f"m.{route}" if route else f"'{OWN_EMAIL_PROVIDER}'"
    return f"({provider} || '/' || {account})"


def get_hold_account(scope: str, value: str) -> str | None:
    """Return the only account that a hold concerns, or None if the hold is shared."""
    if scope == "provider":
        return split_provider_name(value)[1]
    return value if scope == "account" else None
