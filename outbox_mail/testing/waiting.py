"""Polling for conditions in tests."""

import time
from collections.abc import Callable
from typing import Any


def wait_until(
    condition: Callable[[], Any], seconds: float = 30, what: str = "", *, every_seconds: float = 0.01
) -> Any:
    """Poll ``condition`` until it returns a truthy value, and return that value.

    Raises ``TimeoutError`` on timeout. The optional ``what`` argument is a description to include in that error.
    """
    give_up_at = time.monotonic() + seconds
    while not (value := condition()):
        if time.monotonic() > give_up_at:
            raise TimeoutError(f"timed out after {seconds:g} s{what and ': '}{what}")
        time.sleep(every_seconds)
    return value
