"""Runs the tests in ``examples/with_own_celery``, and delivers with its Celery app."""

import sys
from pathlib import Path

from celery import Celery

from tests.docs.examples.example_loader import get_example_folder, load_example_tests
from tests.support.deployment import Deployment
from tests.support.fork_server import start_python

EXAMPLE = get_example_folder(__file__)
globals().update(load_example_tests(EXAMPLE))


def test_own_worker_delivers_with_the_apps_broker(deployment: Deployment, redis_url: str) -> None:
    environ = deployment.environment | {
        "REDIS_URL": redis_url,
        "OUTBOX_MAIL_BROKER_URL": redis_url.replace("/0", "/1"),
        "OUTBOX_MAIL_TEMPLATES": "templates",
    }
    outbox_mail = str(Path(sys.executable).with_name("outbox-mail"))
    for command in (
        ("-m", "celery", "-A", "tasks", "worker", "--pool=solo"),
        (outbox_mail, "relay", "-A", "tasks"),
    ):
        with (deployment.folder / f"{len(deployment.children)}.log").open("w+b") as log:
            deployment.children.append(start_python(*command, files=(log, log, log), environ=environ, folder=EXAMPLE))

    with Celery(broker=redis_url, set_as_current=False) as theirs:
        theirs.send_task("tasks.place_order", ("Ayşe", "ayse@example.com", "12.50"))

    deployment.wait_until(deployment.all_sent(1))
    assert [mail.recipients for mail in deployment.sink.accepted] == [("ayse@example.com",)]
