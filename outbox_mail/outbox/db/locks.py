"""PostgreSQL advisory lock keys, defined in one place to keep them unique."""

from __future__ import annotations

from enum import IntEnum, unique


@unique
class AdvisoryLock(IntEnum):
    """Lock keys that are unlikely to collide with other software. Never change them: all releases share them."""

    ORDERING = 7_035_611
    """The hash seed that turns an ordering key into a lock key. Producers that use raw SQL need it too."""
    REPAIR = 7_035_612
    """Shared by publishing transactions, and held exclusively during recovery from broker data loss."""
    MIGRATION = 7_035_613
    """Serializes migrations."""
    ROLES = 7_035_614
    """Serializes the setup of database roles, which conflicts when run concurrently."""
    TEMPLATES = 7_035_615
    """Serializes template writes, so that activation ids become visible in order."""
    ROUTING = 7_035_616
    """Serializes event routing. Concurrent routers could expose an entity's second event before its first."""
