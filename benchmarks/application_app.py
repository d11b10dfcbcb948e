"""An application's Celery app with default settings, which also runs our tasks."""

import os
import time
from pathlib import Path

from celery import Celery

from outbox_mail.celery import register_tasks

app = Celery("application", broker=os.environ["BROKER_URL"])
register_tasks(app)


def record_wait(sent_at: float, path: str) -> None:
    """Append the number of seconds for which this task waited to a file."""
    with Path(path).open("a", encoding="utf-8") as file:
        file.write(f"{time.time() - sent_at}\n")


app.task(name="record_wait")(record_wait)
