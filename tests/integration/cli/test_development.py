"""``outbox-mail init``, and the decisions that ``outbox-mail dev`` makes before it starts anything."""

import os
import signal
import sys
from pathlib import Path

import pytest

from outbox_mail.cli.commands import development
from outbox_mail.dev.database import is_local_database
from outbox_mail.dev.environment import provide_development_key
from outbox_mail.dev.supervisor import handle_stop_signals
from outbox_mail.errors import ConfigurationError
from outbox_mail.events.destinations.registry import is_local_destination
from outbox_mail.mail.secrets.keys import SETTING, parse_encryption_keys
from tests.support.commands import InProcessRunner

pytestmark = [pytest.mark.quick, pytest.mark.usefixtures("empty_project")]

cli = InProcessRunner()


def test_init_changes_nothing_that_exists() -> None:
    Path("templates/WELCOME").mkdir(parents=True)
    files = {Path("templates/WELCOME/body.txt"): "mine", Path("send_welcome.py"): "mine"}
    for path, text in files.items():
        path.write_text(text)

    assert cli("init").code == 0
    assert {path: path.read_text() for path in Path().rglob("*.*")} == files


def test_nohup_is_respected(monkeypatch: pytest.MonkeyPatch) -> None:
    handlers: dict[int, object] = {signal.SIGHUP: signal.SIG_IGN, signal.SIGINT: signal.SIG_IGN}
    with monkeypatch.context() as patch:
        patch.setattr(signal, "getsignal", handlers.get)
        patch.setattr(signal, "signal", handlers.__setitem__)
        handle_stop_signals(print)
    assert handlers == {signal.SIGHUP: signal.SIG_IGN, signal.SIGINT: print, signal.SIGTERM: print}


def test_missing_embedded_extra_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "psutil", None)
    with pytest.raises(ConfigurationError, match="embedded"):
        development.dev(["./missing"])


@pytest.mark.parametrize(
    ("address", "environment", "local"),
    [
        ("localhost/shop?sslmode=disable", {"PGHOST": "db.example"}, True),
        ("/shop?host=/run/postgresql", {}, True),
        ("db.example/shop", {}, False),
        ("localhost,db.example/shop", {}, False),
        ("localhost/shop?hostaddr=192.0.2.1", {}, False),
        ("/shop", {"PGHOST": "db.example"}, False),
        ("/shop?service=production", {}, False),
    ],
)
def test_local_databases(address: str, environment: dict[str, str], local: bool) -> None:
    assert is_local_database(f"postgresql://{address}", environment) is local


@pytest.mark.parametrize(
    ("url", "local"),
    [
        ("http://localhost:8000/", True),
        ("amqp://[::1]/", True),
        ("https://localhost.example/", False),
        ("redis://cache.example", False),
        ("plugin://localhost", False),
    ],
)
def test_local_destinations(url: str, local: bool) -> None:
    assert is_local_destination({"url": "env:URL"}, {"URL": url}) is local


def test_development_key_yields_to_the_users_own(monkeypatch: pytest.MonkeyPatch) -> None:
    Path(".state").mkdir()
    monkeypatch.setattr(os, "environ", {SETTING: ""})
    saved = provide_development_key()
    assert parse_encryption_keys(saved[SETTING])

    for before, provided, after in [
        (saved, saved, {}),
        ({SETTING: "mine"}, {}, {SETTING: "mine"}),
        (saved | {f"{SETTING}_FILE": "mine"}, {}, {f"{SETTING}_FILE": "mine"}),
    ]:
        monkeypatch.setattr(os, "environ", dict(before))
        assert provide_development_key() == provided
        assert os.environ == after

    monkeypatch.setattr(os, "environ", {})
    monkeypatch.setitem(sys.modules, "cryptography", None)
    assert provide_development_key() == {}
