"""A real Celery worker understands what the relay publishes."""

import subprocess
import sys
from pathlib import Path
from typing import Any
from uuid import UUID

from outbox_mail.constants import DELIVER_TASK, QUEUES, Priority
from outbox_mail.testing.waiting import wait_until

# Use a subprocess, because Celery keeps the tasks and signals of every app that a process imports.
_WORKER = """
import sys
from celery import Celery

broker, received, name, *queues = sys.argv[1:]
app = Celery("receiver", broker=broker)
app.conf.task_queues = {queue: {"routing_key": queue} for queue in queues}
app.conf.accept_content = ["json"]

@app.task(name=name, bind=True, ignore_result=True)
def deliver(task, ids):
    with open(received, "a") as file:
        file.writelines(f"{id_} {task.request.delivery_info['routing_key']}\\n" for id_ in ids)

app.worker_main(["worker", "--pool=solo", "--loglevel=ERROR"])
"""


def test_celery_worker_gets_the_ids_from_the_queue_of_their_priority(
    relays: Any, rows: Any, redis_url: str, tmp_path: Path
) -> None:
    expected = {id_: QUEUES[priority] for priority in Priority for id_ in rows.add(40, priority=priority)}
    relays.once()
    received = tmp_path / "received"
    received.touch()

    worker = subprocess.Popen(
        [sys.executable, "-c", _WORKER, redis_url, received, DELIVER_TASK, *QUEUES.values()], cwd=tmp_path
    )
    try:
        wait_until(lambda: received.read_text().count("\n") == len(expected), seconds=120)
    finally:
        worker.kill()
        worker.wait()

    got = dict(line.split() for line in received.read_text().splitlines())
    assert {UUID(id_): queue for id_, queue in got.items()} == expected
