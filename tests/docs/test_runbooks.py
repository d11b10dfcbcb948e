"""Every alert has a runbook, and the commands and options in the runbooks exist."""

import re
from pathlib import Path
from typing import Any

import pytest
import typer.main
import yaml

from outbox_mail.cli.app import app

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs/operations/runbooks.md").read_text()
ALERTS = [
    rule["alert"]
    for group in yaml.safe_load((ROOT / "docs/operations/alerts.yml").read_text())["groups"]
    for rule in group["rules"]
]
PAGES = PAGE + (ROOT / "docs/how-to/check-delivery-status.md").read_text()
SHELL_SNIPPETS = "".join(re.findall(r"```sh\n(.*?)```", PAGES, re.DOTALL)).replace("\\\n", " ")
COMMAND_LINES = sorted({*re.findall(r"`(outbox-mail [^`]*)`", PAGES), *re.findall(r"outbox-mail .*", SHELL_SNIPPETS)})


@pytest.mark.parametrize("alert", ALERTS)
def test_each_alert_has_a_section(alert: str) -> None:
    assert f"\n## {alert}\n" in PAGE


def test_each_alert_section_has_a_rule() -> None:
    assert set(re.findall(r"^## (OutboxMail\w+)$", PAGE, re.MULTILINE)) == set(ALERTS)


@pytest.fixture(scope="module")
def commands() -> Any:
    return typer.main.get_command(app)


@pytest.mark.parametrize("typed", COMMAND_LINES)
def test_each_command_and_option_exists(typed: str, commands: Any) -> None:
    command = commands
    words = re.sub(r'"[^"]*"|#.*', "TEXT", typed).split()[1:]
    while words and hasattr(command, "commands"):
        assert words[0] in command.commands, typed
        command = command.commands[words.pop(0)]
    known = {name for parameter in command.params for name in (*parameter.opts, *parameter.secondary_opts)}
    assert {word for word in words if word.startswith("--")} <= known
