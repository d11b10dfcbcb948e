"""The Django guide's django-tenants project, with the real packages and a real worker, beat and relay."""

import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from email import message_from_bytes, policy
from pathlib import Path
from typing import Any

import psycopg
import pytest
import redis

from outbox_mail import constants
from outbox_mail.embedded import PostgresServer, RedisServer
from outbox_mail.testing.sink import Sink
from outbox_mail.testing.waiting import wait_until
from tests.support.fork_server import start_python
from tests.support.guides import read_section

SNIPPETS = dict(
    re.findall(r"```python\n# (\S+)\n(.*?)```", read_section("use-with-django", "Use django-tenants"), re.DOTALL)
)
OUTBOX_MAIL = str(Path(sys.executable).with_name("outbox-mail"))
CELERY = ("-m", "celery", "-A", "hub.celery")
BEAT = (*CELERY, "beat", "--loglevel=INFO", "--scheduler")
SCHEDULERS = "tenant_schemas_celery.scheduler"


@dataclass
class Project:
    folder: Path
    environ: dict[str, str]

    @contextmanager
    def start(self, name: str, *arguments: str) -> Iterator[subprocess.Popen[bytes]]:
        with Path(os.devnull).open("rb") as nothing, (self.folder / f"{name}.log").open("wb") as log:
            process = start_python(*arguments, files=(nothing, log, log), environ=self.environ, folder=self.folder)
        try:
            yield process
        finally:
            process.terminate()
            process.wait()
            # pytest shows this if the test fails.
            print(self.read_log(name))

    def read_log(self, name: str) -> str:
        return (self.folder / f"{name}.log").read_text()

    def run_scenario(self, name: str) -> None:
        with self.start(name, "manage.py", "shell", "-c", f"from hub import scenarios; scenarios.{name}()") as process:
            assert process.wait() == 0, self.read_log(name)

    def execute(self, sql: str) -> list[Any]:
        with psycopg.connect(self.environ["HUB_DATABASE_URL"]) as connection:
            cursor = connection.execute(sql)
            return cursor.fetchall() if cursor.description else []


@pytest.fixture(scope="module")
def migrated_project(
    postgres: PostgresServer, redis_server: RedisServer, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Project]:
    folder = shutil.copytree(Path(__file__).parent / "project", tmp_path_factory.mktemp("tenants") / "project")
    for name, code in SNIPPETS.items():
        with (folder / name).open("a") as file:
            file.write(code)
    postgres.create_database("hub")
    variables = {
        "DJANGO_SETTINGS_MODULE": "hub.settings",
        "HUB_DATABASE_URL": postgres.get_database_url("hub"),
        "HUB_BROKER_URL": redis_server.url,
        "OUTBOX_MAIL_PROVIDER_URL": "memory:",
        "OUTBOX_MAIL_REAP_INTERVAL_SECONDS": "1",
    }
    project = Project(folder, os.environ | variables)
    project.run_scenario("create_tenants")

    yield project
    with psycopg.connect(postgres.url, autocommit=True) as connection:
        connection.execute("DROP DATABASE hub WITH (FORCE)")


@pytest.fixture
def project(migrated_project: Project, redis_url: str) -> Project:
    """The project with two tenants, no email and an empty broker."""
    migrated_project.execute("TRUNCATE email_messages CASCADE")
    return replace(migrated_project, environ=dict(migrated_project.environ))


def test_project_needs_at_most_25_lines() -> None:
    assert list(SNIPPETS) == ["hub/settings.py", "tenants/mail.py", "hub/celery.py", "hub/emails.py"]
    assert sum(bool(line.strip()) for code in SNIPPETS.values() for line in code.splitlines()) <= 25


def test_migrations_keep_one_outbox_in_its_own_schema(project: Project) -> None:
    with project.start("migrate", "manage.py", "migrate_schemas") as process:
        assert process.wait() == 0

    assert "outbox_mail: " not in project.read_log("migrate")
    assert project.execute("SELECT schemaname FROM pg_tables WHERE tablename = 'email_messages'") == [("outbox_mail",)]


def test_each_tenants_views_and_tasks_send_its_own_email(project: Project) -> None:
    with Sink() as sink, ExitStack() as services:
        project.environ["OUTBOX_MAIL_PROVIDER_URL"] = sink.url
        services.enter_context(project.start("worker", *CELERY, "worker", "--concurrency=1", "--loglevel=INFO"))
        services.enter_context(project.start("beat", *BEAT, f"{SCHEDULERS}.TenantAwareScheduler"))
        services.enter_context(project.start("relay", OUTBOX_MAIL, "relay", "-A", "hub.celery"))
        project.run_scenario("send_emails")

        def count_successes(task: str) -> int:
            return len(re.findall(rf"{re.escape(task)}\[\S+\] succeeded", project.read_log("worker")))

        wait_until(lambda: count_successes("send_statement") == 4 and count_successes(constants.REAP_TASK), 90)
        wait_until(lambda: not project.execute("SELECT id FROM email_messages WHERE status <> 'SENT'"), 90)
        logs = "".join(map(project.read_log, ("worker", "beat", "relay")))

    emails = [message_from_bytes(each.data, policy=policy.default) for each in sink.accepted]
    assert sorted((each["To"], each["From"], each["Reply-To"]) for each in emails) == [
        ("ops@hub.example", "errors@hub.example", None),
        ("ops@hub.example", "errors@hub.example", None),
        ("owner@birch.example", "no-reply@hub.example", None),
        ("owner@oak.example", "no-reply@hub.example", None),
        ("renter@birch.example", "Birch Homes <no-reply@hub.example>", "office@birch.example"),
        ("renter@oak.example", "Oak Lettings <no-reply@hub.example>", "office@oak.example"),
        ("statements@birch.example", "Birch Homes <no-reply@hub.example>", "office@birch.example"),
        ("statements@oak.example", "Oak Lettings <no-reply@hub.example>", "office@oak.example"),
    ]
    assert dict(project.execute('SELECT "to"[1], account FROM email_messages WHERE account IS NOT NULL')) == {
        f"{name}@{tenant}.example": tenant for name in ("renter", "statements") for tenant in ("oak", "birch")
    }
    assert project.execute("SELECT account FROM outbox_events ORDER BY account") == [("birch",), ("oak",)]
    assert not re.search(r'ERROR|CRITICAL|Traceback|"level": "error"', logs)


@pytest.mark.parametrize("scheduler", ["TenantAwareScheduler", "TenantAwarePersistentScheduler"])
def test_periodic_jobs_are_published_once_for_all_tenants(project: Project, redis_url: str, scheduler: str) -> None:
    with redis.Redis.from_url(redis_url) as broker:
        with project.start("beat", *BEAT, f"{SCHEDULERS}.{scheduler}"):
            wait_until(lambda: broker.llen(constants.UPKEEP_QUEUE) >= 2 and broker.llen("celery") >= 2, 90)

        def read_schemas(queue: str) -> set[str]:
            return {json.loads(task)["headers"]["_schema_name"] for task in broker.lrange(queue, 0, -1)}

        assert read_schemas(constants.UPKEEP_QUEUE) == {"public"}
        assert broker.llen(constants.UPKEEP_QUEUE) <= project.read_log("beat").count("Sending due task outbox")
        assert read_schemas("celery") == {"oak", "birch"}


def test_each_tenant_sees_and_cancels_only_its_own_email(project: Project) -> None:
    project.run_scenario("manage_visits")


def test_admin_shows_no_other_tenants_email_without_the_function(project: Project) -> None:
    project.run_scenario("open_admin_without_the_function")


def test_function_raises_where_it_cannot_name_the_tenant(project: Project) -> None:
    project.run_scenario("ask_where_the_tenant_is_unknown")


def test_unsubscribe_link_changes_its_own_tenants_choice_on_any_host(project: Project) -> None:
    project.execute(
        """INSERT INTO email_subscriptions (address, account, category)
            VALUES ('ada@example.com', 'oak', 'news'), ('ada@example.com', 'birch', 'news')"""
    )

    project.run_scenario("follow_oaks_unsubscribe_link")

    assert project.execute("SELECT account FROM email_subscriptions WHERE unsubscribed_at IS NOT NULL") == [("oak",)]
