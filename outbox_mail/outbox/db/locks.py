"""The advisory locks of the outbox in PostgreSQL. Their numbers stand here alone, so that no two are equal."""

from __future__ import annotations

from enum import IntEnum, unique


@unique
class AdvisoryLock(IntEnum):
    """No other software is likely to take these numbers. None may change: versions that run side by side share them."""

    ORDERING = 7_035_611
    """No lock, but the seed that makes one of each ordering key. Producers that write SQL of their own use it, too."""
    REPAIR = 7_035_612
    """The relays' rounds share it until they commit. The repair after a broker's loss takes it alone."""
    MIGRATION = 7_035_613
    """One migration runs at a time."""
    ROLES = 7_035_614
    """One run of the roles' SQL at a time: two would get in each other's way."""
    TEMPLATES = 7_035_615
    """One writes templates at a time, so that ids of activations appear in their order."""
    ROUTING = 7_035_616
    """One router fans out at a time: two could make an entity's second event visible before its first."""
