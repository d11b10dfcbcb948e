"""The roles of console users. They are in a separate module so that the CLI starts quickly."""

from enum import StrEnum


class Role(StrEnum):
    """A console user's role. From least to most privileged, the roles are viewer, support and operator."""

    VIEWER = "viewer"
    """The role of users who can view the outbox status, but not email addresses."""
    SUPPORT = "support"
    """The role of users who can also search and read messages, and act on one message at a time."""
    OPERATOR = "operator"
    """The role of users who can also run bulk actions, pause and resume delivery, and activate templates."""

    def includes(self, required: Role) -> bool:
        """Return whether this role has at least the permissions of the ``required`` role."""
        order = list(Role)
        return order.index(self) >= order.index(required)
