"""Records an unknown outcome for a call that hangs, shortly before its lease expires.

The reaper cannot tell a hang from a crash, so it would have the message repeated in isolation, where a second hang
would stop the whole worker.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Sequence
from typing import Final

from outbox_mail.errors import DeliveryError, ErrorClass
from outbox_mail.outbox.deliver.delivery import DeliveryPipeline

GRACE_SECONDS: Final = 2.0
"""The time that a call gets to return after its send time has run out."""
_POLL_SECONDS: Final = 1.0

_log = logging.getLogger(__name__)


def start_hung_call_monitors(pipelines: Sequence[DeliveryPipeline], wait: Callable[[float], bool]) -> None:
    """Start one thread per channel that runs ``abandon_hung_calls()`` until ``wait(seconds)`` returns True."""

    def monitor(pipeline: DeliveryPipeline) -> None:
        while not wait(_POLL_SECONDS):
            try:
                abandon_hung_calls(pipeline)
            except Exception as error:  # noqa: BLE001 - the reaper recovers the message instead
                _log.warning("hung_call_not_recorded", extra={"exception": type(error).__name__})

    for pipeline in pipelines:
        threading.Thread(target=monitor, args=(pipeline,), name="hung call monitor", daemon=True).start()


def abandon_hung_calls(pipeline: DeliveryPipeline) -> None:
    """Retry or fail the messages whose calls should have returned by now. The calls keep their threads and slots."""
    for return_by, request in pipeline.list_calls():
        if time.monotonic() >= return_by + GRACE_SECONDS:
            text = "the call did not return within its lease. Set timeouts in the function or its SDK"
            pipeline.abandon_call(request, DeliveryError("call_hung", text, error_class=ErrorClass.UNKNOWN))
