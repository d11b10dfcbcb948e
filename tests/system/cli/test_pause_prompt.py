"""In a terminal, a pause of an unknown name needs confirmation. A script is only warned."""

import pytest

from tests.support.command_runner import CommandRunner
from tests.support.emails import Connection, insert_email
from tests.support.terminals import run_in_terminal

PROMPT = "[y/N]"


def count_pauses(connection: Connection) -> int:
    [(count,)] = connection.execute("SELECT count(*) FROM outbox_journal WHERE action = 'pause'")
    return count


def type_command(run: CommandRunner, command: str, answer: str = "") -> tuple[int, str]:
    return run_in_terminal(run, *command.split(), "--reason", "incident", width=120, typed=f"{answer}\n")


@pytest.mark.parametrize(
    "command",
    [
        *(f"pause {scope}" for scope in ("destination", "template", "provider", "tag", "ordering_key")),
        *(f"events pause {scope}" for scope in ("destination", "type", "tag", "ordering_key")),
    ],
)
def test_unknown_name_is_not_paused_by_default(run: CommandRunner, connection: Connection, command: str) -> None:
    code, written = type_command(run, f"{command} epr")

    assert PROMPT in written
    assert code == 1
    assert count_pauses(connection) == 0


def test_confirmed_name_is_paused(run: CommandRunner, connection: Connection) -> None:
    insert_email(connection, template="NEWSLETTER")

    code, written = type_command(run, "pause template NEWSLETER", "y")

    assert written.count("Did you mean NEWSLETTER?") == 1
    assert written.index("Did you mean") < written.index(PROMPT)
    assert code == 0
    assert count_pauses(connection) == 1


@pytest.mark.parametrize("target", ["all", "template NEWSLETTER", "template NEW --force", "template NEW --json"])
def test_pauses_that_need_no_confirmation(run: CommandRunner, connection: Connection, target: str) -> None:
    insert_email(connection, template="NEWSLETTER")

    code, written = type_command(run, f"pause {target}")

    assert PROMPT not in written
    assert code == 0
    assert count_pauses(connection) == (2 if target == "all" else 1)


@pytest.mark.parametrize("command", ["pause template", "events pause type order.*"])
def test_invalid_name_is_refused_without_a_prompt(run: CommandRunner, command: str) -> None:
    code, written = type_command(run, command)

    assert PROMPT not in written
    assert code == 2


def test_script_is_warned(run: CommandRunner, connection: Connection) -> None:
    insert_email(connection, template="NEWSLETTER")

    result = run("pause", "template", "NEWSLETER", "--reason", "incident")

    assert "Did you mean NEWSLETTER?" in result.err
    assert result.code == 0
    assert count_pauses(connection) == 1
