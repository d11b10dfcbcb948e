"""Console roles, in a separate module so that the CLI can import them cheaply."""

from __future__ import annotations

from enum import StrEnum


class Role(StrEnum):
    """A console user's role. Each role includes the permissions of the ones before it."""

    VIEWER = "viewer"
    """Can view the outbox status, but not email addresses."""
    SUPPORT = "support"
    """Can search and read messages, and act on one message at a time."""
    OPERATOR = "operator"
    """Can run bulk actions, pause and resume delivery, and activate templates."""

    def includes(self, required: Role) -> bool:
        """Return whether this role has all the permissions of ``required``."""
        order = list(Role)
        return order.index(self) >= order.index(required)
