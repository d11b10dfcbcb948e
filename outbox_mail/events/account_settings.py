"""The settings that an application returns for one account at a destination.

The constructor validates nothing. An exception in the application's function alerts the operator, whereas a mistyped
value is for the tenant to correct.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

MISSING_URL: Final = "https://account.invalid/"
"""The URL of a destination that has none, because each account has its own. It is never connected to."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DestinationAccount:
    """An account's settings for a destination. If a value is invalid, its events are held and their status says why."""

    url: str | None = field(default=None, repr=False)
    """The URL to use instead of the destination's. Another host must be public, unless ``allow`` covers it."""
    headers: Mapping[str, str] = field(default_factory=dict, repr=False)
    """The headers to send with every request, such as ``Authorization``."""
    credentials: Mapping[str, str] = field(default_factory=dict, repr=False)
    """The values that the ``login`` function reads from ``client.credentials``, such as a user name and password."""
    allow: Sequence[str] = ()
    """The private networks, addresses and host names that may be connected to. Never let a tenant set this."""

    def __post_init__(self) -> None:
        # Without copies, a change to the application's own dict would also change the settings that it is compared to.
        object.__setattr__(self, "headers", dict(self.headers or {}))
        object.__setattr__(self, "credentials", dict(self.credentials or {}))
