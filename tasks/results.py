"""Gives a task the Celery state that matches its result."""

from typing import Any, Final

from celery.exceptions import Ignore
from kombu import compression

_FAILURE_KEYS: Final = frozenset({"failed", "unknown", "dropped"})
_RETRY_KEYS: Final = frozenset({"retry", "deferred", "unfinished"})


class IncompleteTaskError(Ignore):
    """Some of a task's work failed or remains to be done. The only argument is the task's result.

    Celery sends no ``task_failure`` or ``task_retry`` signal for ``Ignore``, so the application reports no error.
    ``ReportingRequest`` sends the monitoring event instead.
    """

    @property
    def has_failed(self) -> bool:
        """Whether some of the work will not be attempted again."""
        return bool(self.args[0].keys() & _FAILURE_KEYS)


# Celery's default of 1,024 characters would cut the result after 25 ids.
_RESULT_OPTIONS: Final = {"resultrepr_maxsize": 2**20}
HOSTED_REQUEST: Final = f"{__package__}.celery_compat:ReportingRequest"
TASK_OPTIONS: Final = {**_RESULT_OPTIONS, "Request": f"{__package__}.celery_compat:DedicatedRequest"}
QUIET_TASK_OPTIONS: Final = {
    **TASK_OPTIONS,
    "Request": f"{__package__}.celery_compat:QuietRequest",
    "send_events": False,
}
"""The options of the periodic tasks that run so often that they would crowd out the deliveries in Flower."""
NO_COMPRESSION: Final = "outbox_mail.uncompressed"
"""A compression method that changes nothing. Celery would replace None with the app's ``task_compression``."""
# The empty content type tells every worker that the body needs no decoder.
compression.register(bytes, bytes, "", aliases=[NO_COMPRESSION])
HOSTED_TASK_OPTIONS: Final = {
    **_RESULT_OPTIONS,
    "serializer": "json",
    # Dedicated workers reject compressed tasks.
    "compression": NO_COMPRESSION,
    "ignore_result": True,
    "store_errors_even_if_ignored": False,
    "acks_on_failure_or_timeout": True,
    "reject_on_worker_lost": False,
    # Sends have their own deadlines, and killing one could duplicate it. None would inherit the app's limits.
    "soft_time_limit": 86_400,
    "time_limit": 86_400,
}
"""The task options in an application's own Celery app, whose defaults are meant for its own tasks."""


def finish_task(result: dict[str, Any]) -> dict[str, Any]:
    """Return a task's result if all of its work succeeded.

    Otherwise raise ``IncompleteTaskError``, so that Flower shows the task as FAILURE or RETRY. Celery does not retry
    it: a countdown task, the relay or beat makes the next attempt.
    """
    if result.keys() & (_FAILURE_KEYS | _RETRY_KEYS):
        raise IncompleteTaskError(result)
    return result
