"""Learns the rate and the concurrency that a provider allows. The functions are pure."""

from __future__ import annotations

from typing import NamedTuple


class LearnedLimit(NamedTuple):
    """What a provider currently allows all workers together. None means that no such limit has been found."""

    rate_per_second: float | None = None
    concurrency: int | None = None
