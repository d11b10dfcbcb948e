"""The destination examples are valid, and the reference lists every key."""

import re
import shlex
import sys
from base64 import b64encode
from pathlib import Path
from types import ModuleType

import pytest

from outbox_mail.config.maintenance_windows import parse_maintenance_window
from outbox_mail.errors import ConfigurationError
from outbox_mail.events import consumer
from outbox_mail.events.destinations.config import ConfiguredDestinations, read_destinations
from tests.support.commands import InProcessRunner
from tests.support.guides import read_section

SECRET = f"whsec_{b64encode(b's' * 32).decode()}"
ENVIRONMENT = dict.fromkeys(("ERP_SECRET", "ERP_SECRET_OLD", "ERP_TOKEN"), SECRET)


@pytest.fixture(scope="module")
def guide() -> str:
    return read_section("send-events", "Configure destinations")


@pytest.fixture(scope="module")
def reference(root: Path) -> str:
    return (root / "docs/reference/destinations.md").read_text()


@pytest.fixture
def load_destinations(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    # Another test may have registered a consumer with the same name.
    monkeypatch.setattr("outbox_mail.events.consumers._paths_by_name", {})
    module = ModuleType("finance.events")
    module.cancelled = consumer("finance", database="FINANCE_DATABASE_URL")(lambda *_: None)
    monkeypatch.setitem(sys.modules, "finance", ModuleType("finance"))
    monkeypatch.setitem(sys.modules, "finance.events", module)

    def load_destinations(text: str) -> ConfiguredDestinations:
        (tmp_path / "destinations.toml").write_text(text)
        environment = ENVIRONMENT | {"FINANCE_DATABASE_URL": "postgresql://finance/finance"}
        found = read_destinations(tmp_path / "destinations.toml", environment)
        for destination in found.make().values():
            destination.close()
        return found

    return load_destinations


def test_example_files_are_valid(guide: str, load_destinations) -> None:
    [file] = re.findall(r"```toml\n(.*?)```", guide, re.DOTALL)
    assert set(load_destinations(file).configs) == {"erp", "finance"}
    [skip] = re.findall(r"`(after_failure = .*?)`", guide)
    assert load_destinations(file + skip).configs["finance"].after_failure == "skip"
    load_destinations(file.replace('"env:ERP_SECRET"', '"env:ERP_SECRET", "env:ERP_SECRET_OLD"'))


def test_guide_commands_pause_and_resume_a_destination(database_url: str) -> None:
    guide = read_section("manage-destinations", "Pause a destination")
    run = InProcessRunner(OUTBOX_MAIL_DATABASE_URL=database_url, USER="ayse")
    [planned] = re.findall(r"```sh\noutbox-mail (.*?)\n```", guide, re.DOTALL)
    assert run(*shlex.split(planned.replace("2026-", "2199-"))).code == 0
    assert re.search("destination erp .*new disks", run("events", "status").out)
    assert run("resume", "destination", "erp").code == 0
    assert "new disks" not in run("events", "status").out
    assert run("events", "cancel", "--destination", "erp", "--reason", "r", "--yes").code == 0


def test_documented_http_destination_keys_match_the_code(reference: str, load_destinations) -> None:
    section = reference.partition("## Transport keys")[2].partition("| `http://`")[0]
    listed = {key for _, key in re.findall(r"^\| (`https://`)? ?\| `(\w+)` \|", section, re.MULTILINE)}
    with pytest.raises(ConfigurationError) as error:
        load_destinations(
            '[destinations.erp]\nurl = "https://erp.example/"\nsecrets = []\nevents = "*"\nnonsense = 1\n'
        )
    assert listed | {"url", "account_settings"} == set(str(error.value).rpartition(": ")[2].split(", "))


def test_documented_maintenance_windows_parse(reference: str) -> None:
    written = re.findall(r'^\| `"(.*?)"` \|', reference, re.MULTILINE)
    assert len(written) == 5
    for window in written:
        parse_maintenance_window(window)
