"""An application's own Celery app. ``HOST_CONFIG`` holds its settings as JSON."""

import json
import logging
import os
import sys
import time

from celery import Celery, shared_task
from celery.concurrency.base import BasePool, apply_target

from outbox_mail.celery import register_tasks

if os.environ.get("HOST_DISABLES_LOGGING"):
    logging.disable()
if name := os.environ.get("HOST_MISSING_MODULE"):
    sys.modules[name] = None

app = Celery("shop")
register_tasks(app)
app.conf.update(json.loads(os.environ["HOST_CONFIG"]))


class OtherPool(BasePool):
    """A working pool that the outbox does not know, as gevent's is."""

    on_apply = staticmethod(apply_target)


@shared_task(name="shop.greet")
def greet(name: str) -> None:
    print(f"hello {name}")


@shared_task(name="shop.nap")
def nap() -> None:
    time.sleep(0.5)
    print("woke up")


@shared_task(name="shop.hang")
def hang() -> None:
    time.sleep(600)
