"""Stops the monotonic clock of chosen modules, so that only the test moves it."""

import time
from typing import Any

import pytest


class StoppedClock:
    """Replaces the ``time`` module in each of the named modules. Other modules keep the real clock."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, *modules: str) -> None:
        # A whole number keeps sums exact.
        self._now = 1000.0
        for module in modules:
            monkeypatch.setattr(f"{module}.time", self)

    def monotonic(self) -> float:
        return self._now

    def advance(self, seconds: float) -> None:
        self._now += seconds

    def __getattr__(self, name: str) -> Any:
        return getattr(time, name)
