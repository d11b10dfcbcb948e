"""PostgreSQL advisory lock keys, defined in one place to keep them unique."""

from enum import IntEnum, unique


@unique
class AdvisoryLock(IntEnum):
    """The keys of the PostgreSQL advisory locks that outbox-mail uses.

    The values are unlikely to collide with those of other software. Never change them, because different releases
    must take the same locks during an upgrade.
    """

    ORDERING = 7_035_611
    """The hash seed that turns an ordering key into a lock key. Producers that use raw SQL need it too."""
    MIGRATION = 7_035_613
    """Serializes migrations."""
    ROLES = 7_035_614
    """Serializes the setup of database roles, which conflicts when run concurrently."""
    TEMPLATES = 7_035_615
    """Serializes template writes, so that template activations are committed in id order."""
    ROUTING = 7_035_616
    """Serializes event routing, so that the events of one entity cannot become visible out of order."""
    CANCELLATION = 7_035_617
    """The hash seed that turns the selector of an application's cancellation into a lock key."""
    REMOTE_IDS = 7_035_618
    """The hash seed that turns an account's full name at a destination into the lock key for its remote ids."""
    SYNC_BATCHES = 7_035_619
    """The hash seed that turns a sync's destination, kind and account into the lock key for choosing a batch."""
    SYNC_DRAIN = 7_035_620
    """The hash seed that turns a sync's destination into the lock key for draining its changes."""
