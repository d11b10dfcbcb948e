"""The production setup that opens the deployment guide delivers email and events, starting from an empty database."""

import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import psycopg
import pytest

from outbox_mail import emit
from outbox_mail.testing.sink import Sink
from tests.support.command_runner import CommandRunner
from tests.support.deployment import Deployment
from tests.support.empty_database import empty_url
from tests.support.event_receiver import Receiver
from tests.support.guides import read_section

__all__ = ["empty_url"]

SECTION = read_section("deploy", "Run without a broker")
SNIPPETS = dict(re.findall(r"<!-- tested: (\w+) -->\n```sh\n(.*?)```", SECTION, re.DOTALL))
SECRET = "whsec_" + "c2hvcC1zaG9w" * 4


def read_commands(snippet: str, env_file: Path) -> list[list[str]]:
    lines = SNIPPETS[snippet].replace("/etc/outbox-mail.env", str(env_file)).splitlines()
    return [shlex.split(line)[1:] for line in lines]


@pytest.fixture
def receiver() -> Iterator[Receiver]:
    with Receiver() as server:
        yield server


@pytest.fixture
def sink() -> Iterator[Sink]:
    with Sink() as server:
        yield server


@pytest.fixture
def env_file(tmp_path: Path, root: Path, empty_url: str, sink: Sink, receiver: Receiver) -> Path:
    """The guide's settings, with local servers and files in place of its examples."""
    destinations = tmp_path / "destinations.toml"
    destinations.write_text(
        f'[destinations.erp]\nurl = "http://127.0.0.1:{receiver.port}/erp"\nallow = ["127.0.0.1"]\n'
        'secrets = ["env:ERP_SECRET"]\nevents = ["order.*"]\n'
    )
    local_values = {
        "OUTBOX_MAIL_DATABASE_URL": empty_url,
        "OUTBOX_MAIL_PROVIDER_URL": sink.url,
        "OUTBOX_MAIL_TEMPLATES": root / "examples/shop/templates",
        "OUTBOX_MAIL_DESTINATIONS": destinations,
        "ERP_SECRET": SECRET,
    }
    settings = SNIPPETS["settings"]
    for name, value in local_values.items():
        settings, count = re.subn(rf"(?m)^{name}=.*", f"{name}='{value}'", settings)
        assert count == 1, name
    path = tmp_path / "outbox-mail.env"
    path.write_text(settings)
    return path


def test_single_process_delivers_email_and_events(
    env_file: Path, tmp_path: Path, empty_url: str, sink: Sink, receiver: Receiver
) -> None:
    migrate, run = read_commands("start", env_file)
    doctor, send_test = read_commands("check", env_file)
    outbox_mail = CommandRunner()
    (tmp_path / "cli.py").write_text("from outbox_mail.cli.main import run; run()")
    deployment = Deployment(tmp_path, tmp_path, dict(outbox_mail.build_environment()), empty_url, sink)

    assert outbox_mail(*migrate).code == 0
    try:
        deployment.start("cli", *run)
        deployment.wait_until(lambda: len(deployment.query("SELECT DISTINCT kind FROM outbox_processes")) == 3)
        checked = outbox_mail(*doctor)
        sent = outbox_mail(*send_test)
        with psycopg.connect(empty_url) as connection:
            emit(connection, "order.placed", {}, entity=("order", 42))
        deployment.wait_until(lambda: receiver.list_accepted("erp") and sink.accepted)
    finally:
        deployment.end()

    assert checked.code == 0, checked
    assert sent.code == 0, sent
    assert len(sink.accepted) == 1
