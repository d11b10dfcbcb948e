"""An API destination's function that fails in the way that its event's type names."""

import time

import httpx2

from outbox_mail.events import ApiEvent, PostponeEvent, RetryLater


def send(event: ApiEvent, client: httpx2.Client) -> str:
    if event.type == "order.broken":
        raise ValueError("no tax code for Atlantis")
    if event.type == "order.throttled" and not event.may_be_duplicate:
        raise RetryLater(0.2)
    if event.type == "order.suspended":
        raise RetryLater(20)
    if event.type == "order.locked" and not event.may_be_duplicate:
        raise PostponeEvent(event.data["seconds"], "the order is locked")
    if event.type == "order.slow":
        time.sleep(event.remaining_seconds + 1.5)
    return client.post(event.type).json()["id"]
