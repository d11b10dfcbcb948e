"""A procrastinate app with the commands ``prepare``, ``enqueue COUNT`` and ``work CONCURRENCY``.

The worker runs the synchronous task from ``plain_celery.py`` in threads. ``DATABASE_URL``, ``SMTP_PORT`` and
``MAIL`` come from the environment.
"""

import json
import logging
import os
import sys
import time

import procrastinate

from benchmarks.peers.plain_celery import MAIL, send

# Silence the warning about defining an app in __main__; nothing imports this module.
logging.getLogger("procrastinate.blueprints").setLevel(logging.ERROR)
app = procrastinate.App(connector=procrastinate.PsycopgConnector(conninfo=os.environ["DATABASE_URL"]))
task = app.task(name="peer.send_mail")(send)


def main() -> None:
    """Run one command."""
    command, *arguments = sys.argv[1:]
    with app.open():
        if command == "prepare":
            app.schema_manager.apply_schema()
        elif command == "enqueue":
            parameters = json.loads((MAIL / "parameters.json").read_text())
            began = time.perf_counter()
            task.batch_defer(
                *(
                    {"to": f"customer{number}@example.com", "name": "Ayşe Yılmaz", "parameters": parameters}
                    for number in range(int(arguments[0]))
                )
            )
            print(time.perf_counter() - began)
    if command == "work":
        app.run_worker(concurrency=int(arguments[0]))


if __name__ == "__main__":
    main()
