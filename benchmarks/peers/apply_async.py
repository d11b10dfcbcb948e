"""A plain Celery producer that calls ``apply_async`` in a loop on one connection.

``python apply_async.py BROKER_URL CALLS IDS_PER_TASK`` prints the total duration of the calls in seconds.
"""

import sys
import time
from uuid import uuid4

from celery import Celery


def deliver(*_message_ids: str) -> None:
    """Do nothing. This task is published but never run."""


def main() -> None:
    """Publish the tasks and print the elapsed time."""
    broker_url, calls, ids_per_task = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
    app = Celery("plain", broker=broker_url, set_as_current=False)
    app.conf.task_ignore_result = True

    task = app.task(name="deliver")(deliver)

    batches = [[str(uuid4()) for _ in range(ids_per_task)] for _ in range(calls)]
    with app.connection_for_write() as connection, app.amqp.Producer(connection) as producer:
        task.apply_async(("warm-up",), producer=producer)
        began = time.perf_counter()
        for ids in batches:
            task.apply_async(ids, producer=producer)
        print(time.perf_counter() - began)


if __name__ == "__main__":
    main()
