"""Compares the test's clock, which time-machine or freezegun may have moved, with the real one."""

from datetime import UTC, datetime, timedelta
from typing import Final

from uuid_utils import uuid7

_PRECISION: Final = timedelta(milliseconds=100)


def _read_real_time() -> datetime:
    """Return the time that the database sees."""
    # Ids are generated outside Python, so no library can move their clock.
    return datetime.fromtimestamp(uuid7().timestamp / 1000, UTC)


def is_clock_moved() -> bool:
    """Return whether the test has frozen or moved its clock."""
    earliest = _read_real_time() - _PRECISION
    now = datetime.now(UTC)
    return not earliest <= now <= _read_real_time() + _PRECISION
