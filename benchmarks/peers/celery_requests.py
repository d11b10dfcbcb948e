"""Celery without an outbox: ``delay()`` with the event, and a task that signs it and posts it with requests.

``celery_requests.py enqueue COUNT`` prints the seconds that its calls took; ``work POOL CONCURRENCY`` is a worker.
``BROKER_URL``, ``SINK_URL`` and ``SINK_SECRET`` come from the environment. As well made as one would make it: the
connection of a process or thread is kept, nothing is retried and no result is stored. It keeps no order.
"""

from __future__ import annotations

import hmac
import json
import os
import sys
import threading
import time
from base64 import b64decode, b64encode
from datetime import UTC, datetime
from typing import Any
from uuid import uuid4

import requests
from celery import Celery

from benchmarks.peers.sample_event import ENTITIES, EVENT

app = Celery("requests", broker=os.environ["BROKER_URL"])
app.conf.update(
    task_ignore_result=True,
    worker_hijack_root_logger=False,
    worker_send_task_events=False,
    broker_connection_retry_on_startup=True,
)
_key = b64decode(os.environ["SINK_SECRET"].removeprefix("whsec_"))
_kept = threading.local()


@app.task
def post(id_: str, type_: str, subject: str, sequence: int, occurred_at: str, data: dict[str, Any]) -> None:
    """Sign, post."""
    event = {
        "specversion": "1.0",
        "id": id_,
        "source": "/shop",
        "type": type_,
        "time": occurred_at,
        "subject": subject,
        "subjectsequence": str(sequence),
        "datacontenttype": "application/json",
        "data": data,
    }
    body = json.dumps(event, separators=(",", ":")).encode()
    moment = str(int(time.time()))
    signature = b64encode(hmac.digest(_key, f"{id_}.{moment}.".encode() + body, "sha256")).decode()
    if not hasattr(_kept, "session"):
        _kept.session = requests.Session()
    headers = {
        "Content-Type": "application/cloudevents+json",
        "webhook-id": id_,
        "webhook-timestamp": moment,
        "webhook-signature": f"v1,{signature}",
    }
    # Time in which a race holds this process passes for the timeout, too.
    _kept.session.post(os.environ["SINK_URL"], data=body, headers=headers, timeout=600).raise_for_status()


def main() -> None:
    """Enqueue or work."""
    command, *arguments = sys.argv[1:]
    if command == "enqueue":
        began = time.perf_counter()
        for number in range(int(arguments[0])):
            sequence, order = divmod(number, ENTITIES)
            post.delay(str(uuid4()), "order.paid", f"order/{order}", sequence + 1, datetime.now(UTC).isoformat(), EVENT)
        print(time.perf_counter() - began)
    else:
        pool, concurrency = arguments
        app.worker_main(
            ["worker", f"--pool={pool}", f"--concurrency={concurrency}", "--loglevel=WARNING", "--without-gossip"]
        )


if __name__ == "__main__":
    main()
