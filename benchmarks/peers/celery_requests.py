"""A Celery task without an outbox, which signs an event and posts it with requests.

``enqueue COUNT`` prints the duration of its calls, and ``work POOL CONCURRENCY [PREFETCH_MULTIPLIER]`` runs a worker.
``BROKER_URL``, ``SINK_URL`` and ``SINK_SECRET`` come from the environment. Connections are reused. There are no
retries, stored results or ordering guarantees.
"""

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

from benchmarks.peers.celery_worker import run_worker
from benchmarks.peers.sample_event import ENTITIES, EVENT

app = Celery("requests", broker=os.environ["BROKER_URL"])
app.conf.update(
    task_ignore_result=True,
    worker_hijack_root_logger=False,
    worker_send_task_events=False,
    worker_enable_remote_control=False,
    worker_disable_rate_limits=True,
    broker_connection_retry_on_startup=True,
)
_key = b64decode(os.environ["SINK_SECRET"].removeprefix("whsec_"))
_thread_state = threading.local()


@app.task
def post(id_: str, type_: str, subject: str, sequence: int, occurred_at: str, data: dict[str, Any]) -> None:
    """Sign and post one event."""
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
    if not hasattr(_thread_state, "session"):
        _thread_state.session = requests.Session()
        # Otherwise requests searches the environment for proxies and reads .netrc on every call.
        _thread_state.session.trust_env = False
    headers = {
        "Content-Type": "application/cloudevents+json",
        "webhook-id": id_,
        "webhook-timestamp": moment,
        "webhook-signature": f"v1,{signature}",
    }
    # The timeout keeps running while the benchmark suspends this process.
    _thread_state.session.post(os.environ["SINK_URL"], data=body, headers=headers, timeout=600).raise_for_status()


def main() -> None:
    """Run the ``enqueue`` or ``work`` command."""
    command, *arguments = sys.argv[1:]
    if command == "enqueue":
        began = time.perf_counter()
        for number in range(int(arguments[0])):
            sequence, order = divmod(number, ENTITIES)
            post.delay(str(uuid4()), "order.paid", f"order/{order}", sequence + 1, datetime.now(UTC).isoformat(), EVENT)
        print(time.perf_counter() - began)
    else:
        run_worker(app, *arguments)


if __name__ == "__main__":
    main()
