"""Reads the commands of the runbooks, so that tests run them as they are written."""

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Final

_TEXT: Final = (Path(__file__).parents[3] / "docs/operations/runbooks.md").read_text()
_COMMAND: Final = re.compile(r"```sh\n(.*?)```|`(outbox-mail [^`]+)`", re.DOTALL)
_PLACEHOLDER: Final = re.compile(r"(?<![\w-])[A-Z]{2,}(?![\w-])")
INTRODUCTION: Final = "Runbooks"


def _list_commands(text: str) -> list[str]:
    commands = []
    for block, inline in _COMMAND.findall(text):
        lines = block.replace("\\\n", " ").replace("|\n", "| ").splitlines()
        commands.append("\n".join(" ".join(line.split()) for line in lines or [inline] if line.strip()))
    return list(dict.fromkeys(commands))


_PARTS: Final = re.split(r"^#{1,2} (.+)$", _TEXT, flags=re.MULTILINE)
COMMANDS: Final = {title: _list_commands(text) for title, text in zip(_PARTS[1::2], _PARTS[2::2], strict=True)}
"""The commands and shell scripts of each section, by its title."""


def find_command(section: str, start: str) -> str:
    """Return the section's command that is ``outbox-mail START``, or else its only one that begins like that."""
    wanted = f"outbox-mail {start}"
    if wanted in COMMANDS[section]:
        return wanted
    found = [command for command in COMMANDS[section] if command.startswith(f"{wanted} ")]
    if len(found) != 1:
        raise LookupError(f"{section} must have one command that begins with {wanted!r}, and has {COMMANDS[section]}")
    return found[0]


def fill_in(command: str, values: Mapping[str, object]) -> str:
    """Replace placeholders such as NAME. Raises ``KeyError`` if one has no value."""
    return _PLACEHOLDER.sub(lambda match: str(values[match[0]]), command).replace("…", "incident")
