"""What users of the console may do; apart, so that the command line can name it without loading the rest."""

from __future__ import annotations

from enum import StrEnum


class Role(StrEnum):
    """Each may do what those before may."""

    VIEWER = "viewer"
    """Sees how the outbox stands, and nobody's address."""
    SUPPORT = "support"
    """Finds messages, reads them, and acts on one at a time."""
    OPERATOR = "operator"
    """Acts on many, pauses, resumes, and activates templates."""

    def may(self, needed: Role) -> bool:
        """Whether this role is enough."""
        order = list(Role)
        return order.index(self) >= order.index(needed)
