"""The current code has every command, option, route, JSON key and task name that the previous release has."""

from collections import defaultdict
from collections.abc import Callable
from functools import cache
from pathlib import Path

import pytest

from outbox_mail.embedded import PostgresServer, RedisServer
from tests.support.releases import run_script
from tests.support.upgrade_steps import REMOVED_JSON_KEYS, REMOVED_OPTIONS

Describe = Callable[[Path], dict[str, set[str]]]


@pytest.fixture(scope="module")
def describe(postgres: PostgresServer, tmp_path_factory: pytest.TempPathFactory) -> Describe:
    @cache
    def run(checkout: Path) -> dict[str, set[str]]:
        folder = tmp_path_factory.mktemp("interface")
        postgres.create_database(folder.name)
        with RedisServer(folder / "broker") as broker:
            argument = {"database": postgres.get_database_url(folder.name), "broker": broker.url, "folder": str(folder)}
            interface = run_script("service_interface.py", checkout, argument)
        return defaultdict(set, {kind: set(names) for kind, names in interface.items()})

    return run


@pytest.mark.parametrize("kind", ["commands", "options", "routes", "json", "tasks"])
def test_released_interface_is_still_available(
    describe: Describe, root: Path, previous_release: Path, kind: str
) -> None:
    removed = {"options": REMOVED_OPTIONS, "json": REMOVED_JSON_KEYS}

    assert describe(previous_release)[kind]
    assert describe(previous_release)[kind] - describe(root)[kind] == removed.get(kind, set())


def test_no_option_became_required(describe: Describe, root: Path, previous_release: Path) -> None:
    old, new = describe(previous_release), describe(root)

    assert [name for name in new["required"] - old["required"] if name.partition(":")[0] in old["commands"]] == []


def test_scenario_records_feedback(describe: Describe, previous_release: Path) -> None:
    old = describe(previous_release)

    assert "api: POST /feedback/postmark" in old["routes"]
    assert any(key.startswith("/feedback/postmark 200") for key in old["json"])
    assert any(key.startswith("show {sent}") and key.endswith(".delivery[].state") for key in old["json"])


def test_scenario_runs_every_command_with_json_output(describe: Describe, previous_release: Path) -> None:
    old = describe(previous_release)

    assert "pause: #0=template" in old["options"]
    assert old["exercised"] == {name for name in old["options"] if name.endswith(" --json")}
