"""The production settings, and the deployment guide's systemd, Kubernetes and staging examples."""

import configparser
import re
import shlex
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import psycopg
import pytest
import typer
import yaml

from outbox_mail import enqueue
from outbox_mail.cli.app import app
from outbox_mail.mail.from_address import parse_default_sender
from outbox_mail.mail.providers.config import load_provider_config
from outbox_mail.settings import Settings, load_settings
from tests.support.commands import InProcessRunner
from tests.support.emails import insert_email, read_statuses
from tests.support.guides import read_section


def read_snippet(root: Path, kind: str, page: str = "how-to/deploy") -> str:
    (found,) = re.findall(rf"```{kind}\n(.*?)```", (root / f"docs/{page}.md").read_text(), re.DOTALL)
    return str(found)


@pytest.fixture
def commands() -> set[str]:
    return set(typer.main.get_command(app).commands)  # type: ignore[attr-defined]


def test_example_settings_are_valid(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for line in shlex.split(read_snippet(root, "sh", "reference/settings")):
        name, _, value = line.partition("=")
        monkeypatch.setenv(name, value)

    settings = load_settings()

    assert not settings.provider_is_missing
    assert list(load_provider_config(settings).urls) == ["smtp"]
    assert parse_default_sender(settings)


def test_staging_command_cancels_every_pending_email(
    database_url: str, connection: psycopg.Connection[Any], tmp_path: Path
) -> None:
    (command,) = re.findall(r"outbox-mail (cancel .*)", read_section("deploy", "Set up staging"))
    env_file = tmp_path / "staging.env"
    env_file.write_text(f"OUTBOX_MAIL_DATABASE_URL='{database_url}'\n")
    sent = insert_email(connection, "SENT")
    new = enqueue(connection, to="ayse@example.com", template="WELCOME")
    tomorrow = datetime.now(UTC) + timedelta(days=1)
    scheduled = enqueue(connection, to="ayse@example.com", template="REMINDER", send_at=tomorrow)

    result = InProcessRunner(USER="ayse")(*shlex.split(command.replace("staging.env", str(env_file))), "--yes")

    assert result.code == 0, result.err
    assert read_statuses(connection) == {sent: "SENT", new: "cancelled", scheduled: "cancelled"}


def test_systemd_unit_allows_graceful_shutdown(root: Path, commands: set[str]) -> None:
    unit = configparser.ConfigParser(interpolation=None)
    unit.read_string(read_snippet(root, "ini"))

    assert unit["Service"]["ExecStart"].endswith("/outbox-mail %i")
    assert {"relay", "worker", "beat"} <= commands
    assert int(unit["Service"]["TimeoutStopSec"]) > Settings.model_fields["send_deadline_seconds"].default


def test_pod_probes_use_the_metrics_port(root: Path, commands: set[str], monkeypatch: pytest.MonkeyPatch) -> None:
    pod = yaml.safe_load(read_snippet(root, "yaml"))
    (container,) = pod["containers"]
    for variable in container["env"]:
        monkeypatch.setenv(variable["name"], variable["value"])
    settings = load_settings(database_url="postgresql:///unused")

    assert container["command"][1] in commands
    assert pod["terminationGracePeriodSeconds"] > Settings.model_fields["send_deadline_seconds"].default
    assert settings.metrics_host == "0.0.0.0"
    assert container["livenessProbe"]["httpGet"] == {"path": "/livez", "port": settings.worker_metrics_port}
    assert container["readinessProbe"]["httpGet"] == {"path": "/readyz", "port": settings.worker_metrics_port}
