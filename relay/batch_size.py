"""Decides how many rows one poll may take.

An urgent message, and the other channel, must wait for the poll that is running, and each row adds to its duration.
Batches are therefore small unless that would limit throughput.
"""

from typing import Final

from .floors import HEALTHY_SECONDS_PER_ROW

SMALL_BATCH: Final = 100
_ROWS_PER_INCREASE: Final = 20
"""While polls are full, the limit grows by one row for every this many rows that they take."""


class BatchSize:
    """The row limit of one channel's polls, up to ``relay_batch_size``."""

    def __init__(self, maximum: int) -> None:
        self._minimum, self._maximum = SMALL_BATCH, maximum
        self._rows_since_caught_up = 0
        self._latest_seconds = (0.0, 0.0)

    @property
    def limit(self) -> int:
        """The number of rows that the next poll may take."""
        for_backlog = self._rows_since_caught_up // _ROWS_PER_INCREASE
        # A poll that reads many dead rows is slow whatever its size, so it must take enough rows to be worthwhile.
        # One slow poll may have other causes, so the faster of the last two counts.
        for_slow_polls = round(min(self._latest_seconds) / HEALTHY_SECONDS_PER_ROW)
        return min(self._maximum, max(self._minimum, for_backlog, for_slow_polls))

    @property
    def is_behind(self) -> bool:
        """Whether the limit cut the latest poll short."""
        return self._rows_since_caught_up > 0

    def allow_maximum(self) -> None:
        """Use the largest batch from the start, because the relay will not wait for new messages."""
        self._minimum = self._maximum

    def record_poll(self, rows: int, seconds: float, *, is_full: bool) -> None:
        """Record the rows that a poll took, the duration of its query, and whether the limit cut it short."""
        if is_full or rows >= SMALL_BATCH:
            self._latest_seconds = (self._latest_seconds[-1], seconds)
        if is_full:
            self._rows_since_caught_up += rows
        else:
            self._rows_since_caught_up = 0
