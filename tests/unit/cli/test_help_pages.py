"""The command lists in ``--help``."""

import pytest
from typer.main import get_group
from typer.testing import CliRunner

from outbox_mail.cli.app import app
from outbox_mail.cli.help_groups import SECTIONS


def test_every_command_is_in_exactly_one_section() -> None:
    assert sorted(name for names in SECTIONS.values() for name in names) == sorted(get_group(app).commands)
    output = CliRunner().invoke(app, ["--help"]).output
    assert all(f"\n{title}:\n" in output for title in SECTIONS)


@pytest.mark.slow
@pytest.mark.parametrize("path", [[], ["events"], ["templates"]])
def test_summaries_are_not_truncated(path: list[str]) -> None:
    group = get_group(app).commands[path[0]] if path else get_group(app)
    output = "".join(CliRunner().invoke(app, [*path, "--help"]).output.split())
    for name, command in group.commands.items():
        assert name + "".join(command.help.partition("\n\n")[0].split()) in output
