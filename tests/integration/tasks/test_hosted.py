"""The tasks and beat entries that ``register_tasks(app)`` adds to an application's own Celery app."""

import json
from base64 import b64decode
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
import redis
from celery import Celery

from outbox_mail import constants
from outbox_mail.celery import register_tasks
from outbox_mail.service.tasks.countdowns import CeleryRetryScheduler
from outbox_mail.service.tasks.hosted import _count_child_email_threads
from outbox_mail.settings import Settings

pytestmark = pytest.mark.quick


@pytest.mark.filterwarnings("error::celery.exceptions.CDeprecationWarning")
def test_periodic_jobs_expire_if_the_scheduler_drops_their_options(redis_url: str) -> None:
    # django-celery-beat does not store an entry's "expires" option.
    with Celery(broker=redis_url, set_as_current=False) as app, redis.Redis.from_url(redis_url) as client:
        register_tasks(app)
        options = app.conf.beat_schedule[constants.REAP_TASK]["options"]
        app.tasks[constants.REAP_TASK].apply_async(**{k: v for k, v in options.items() if k != "expires"})

        queued: Any = client.rpop(constants.UPKEEP_QUEUE)
    assert json.loads(queued)["headers"]["expires"]


@pytest.mark.filterwarnings("error::celery.exceptions.CDeprecationWarning")
def test_tasks_suit_dedicated_workers_whatever_the_apps_compression_and_priority(redis_url: str) -> None:
    # Dedicated workers reject compressed tasks, and do not know the app's names for its priority lists.
    with Celery(broker=redis_url, set_as_current=False) as app, redis.Redis.from_url(redis_url) as client:
        app.conf.update(task_compression="gzip", task_default_priority=5)
        register_tasks(app)
        app.tasks[constants.REAP_TASK].apply_async(**app.conf.beat_schedule[constants.REAP_TASK]["options"])
        retries = CeleryRetryScheduler(app, constants.DELIVER_TASK, constants.QUEUES, ceiling_seconds=9, outstanding=1)
        retries.send(uuid4(), constants.Priority.HIGH, 1)

        for queue in (constants.UPKEEP_QUEUE, constants.QUEUES[constants.Priority.HIGH]):
            queued: Any = client.rpop(queue)
            assert not json.loads(queued)["headers"].get("compression")
            assert json.loads(b64decode(json.loads(queued)["body"]))


def test_beat_entries_have_the_default_intervals_of_the_settings() -> None:
    assert Settings.model_fields["reap_interval_seconds"].default == constants.REAP_SECONDS
    assert Settings.model_fields["retention_interval_seconds"].default == constants.RETAIN_SECONDS


@pytest.mark.parametrize(
    ("limits", "children", "threads"),
    [([None], 4, 16), ([5], 1, 5), ([5], 2, 2), ([5], 8, 1), ([5, 3], 2, 4), ([5, None], 2, 16), ([200], 2, 16)],
)
def test_prefork_children_divide_the_providers_concurrency(
    limits: list[int | None], children: int, threads: int, tmp_path: Path
) -> None:
    lines = []
    for number, limit in enumerate(limits):
        lines += [f"[providers.p{number}]", 'url = "memory:"']
        if limit:
            lines.append(f"concurrency = {limit}")
    path = tmp_path / "providers.toml"
    path.write_text("\n".join(lines))
    settings = Settings(database_url="postgresql:///unused", providers=str(path))

    assert _count_child_email_threads(settings, children) == threads
