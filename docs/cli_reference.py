"""Generate the command reference from the CLI's definitions."""

from __future__ import annotations

import dataclasses
import inspect
import typing
from collections import Counter
from collections.abc import Iterable, Iterator
from enum import StrEnum
from typing import Any

import typer

from docs.markdown_format import format_names, join_names, render_prose, render_table
from outbox_mail.cli.app import app


@dataclasses.dataclass(frozen=True)
class Parameter:
    """One argument or option of a command."""

    names: tuple[str, ...]
    option: bool
    required: bool
    default: Any
    choices: tuple[str, ...]
    meaning: str

    @property
    def usage(self) -> str:
        """The parameter as shown in the usage line."""
        if self.option:
            return f"{self.names[0]} …"
        return self.names[0] if self.required or self.names[0].startswith("[") else f"[{self.names[0]}]"


def render_commands() -> str:
    """Render the shared options, then each command with its remaining arguments and options.

    An ``events`` command that has the same description as an email command is documented in that command's section.
    """
    callbacks = {
        f"{group}{command.name or command.callback.__name__}": command.callback
        for command, group in _list_commands()
        if command.callback
    }
    parameters = {
        name: [_parse_parameter(each) for each in inspect.signature(callback, eval_str=True).parameters.values()]
        for name, callback in callbacks.items()
    }
    variants = {
        name: parameters.pop(f"events {name}")
        for name, callback in callbacks.items()
        if f"events {name}" in callbacks and callbacks[f"events {name}"].__doc__ == callback.__doc__
    }
    shared = _find_shared_rows([*group, *variants.get(name, ())] for name, group in parameters.items())
    parts = [render_table(("Parameter", "Description"), shared.items())]
    for name, group in parameters.items():
        parts += [f"## `outbox-mail {name}`", render_prose(callbacks[name].__doc__)]
        parts += _render_parameters(name, group, shared)
        if name in variants:
            parts.append(_render_events_variant(name, group, variants[name]))
    return "\n\n".join(parts)


def _find_shared_rows(sections: Iterable[list[Parameter]]) -> dict[str, str]:
    """Return the most common description of each optional parameter, if several sections use it."""
    counts = Counter(
        row for group in sections for row in dict.fromkeys(_format_row(each) for each in group if not each.required)
    )
    rows: dict[str, str] = {}
    for (names, description), count in counts.most_common():
        if count > 1 and names != "`[VALUE]`":  # VALUE makes sense only next to SCOPE.
            rows.setdefault(names, description)
    return dict(sorted(rows.items()))


def _render_parameters(command: str, parameters: list[Parameter], shared: dict[str, str]) -> Iterator[str]:
    """Yield a command's usage line, its own parameters and the names of its shared options."""
    if usage := [each.usage for each in parameters if each.required or not each.option]:
        yield f"Usage: `outbox-mail {command} {' '.join(usage)}`"
    own = [each for each in parameters if not _is_shared(each, shared)]
    if own:
        yield "\n".join(f"- {names}: {description}" for names, description in map(_format_row, own))
    if names := [each.names[0] for each in parameters if each.option and each not in own]:
        yield f"[Shared options](#shared-options): {format_names(names)}."


def _is_shared(parameter: Parameter, shared: dict[str, str]) -> bool:
    names, description = _format_row(parameter)
    if names not in shared:
        return False
    # The shared description may go on to say when the option is required, which the usage line already shows.
    return shared[names].startswith(description) if parameter.required else shared[names] == description


def _render_events_variant(command: str, mail: list[Parameter], events: list[Parameter]) -> str:
    """Describe how the ``events`` variant of a command differs from the email one."""
    before, after = ({each.names[0]: each for each in group} for group in (mail, events))
    text = f"For events, use `outbox-mail events {command}`"
    if added := [name for name in after if name not in before]:
        removed = [name for name in before if name not in after]
        text += f", which takes {join_names(added)} instead of {join_names(removed)}"
    for name, each in after.items():
        if name in before and each.choices != before[name].choices:
            text += f", where `{name}` is one of {format_names(each.choices)}"
    return f"{text}."


def _list_commands(parent: typer.Typer = app, prefix: str = "") -> Iterator[tuple[typer.models.CommandInfo, str]]:
    for command in parent.registered_commands:
        yield command, prefix
    for group in parent.registered_groups:
        if group.typer_instance is not None:
            yield from _list_commands(group.typer_instance, f"{prefix}{group.typer_instance.info.name} ")


def _parse_parameter(given: inspect.Parameter) -> Parameter:
    kind, info = typing.get_args(given.annotation)
    option = isinstance(info, typer.models.OptionInfo)
    name = f"--{given.name.replace('_', '-')}" if option else str(info.metavar or given.name.upper())
    parts = [part for part in (kind, *typing.get_args(kind)) if inspect.isclass(part) and issubclass(part, StrEnum)]
    return Parameter(
        names=tuple(decl for decl in (info.default, *(info.param_decls or ())) if str(decl).startswith("-")) or (name,),
        option=option,
        required=given.default is inspect.Parameter.empty,
        default=given.default,
        choices=tuple(choice.value for part in parts for choice in part),
        meaning=info.help or "",
    )


def _format_row(parameter: Parameter) -> tuple[str, str]:
    allowed = f" One of {format_names(parameter.choices)}." if parameter.choices else ""
    given = not parameter.required and parameter.default not in (None, False, "")
    default = f" Default: `{parameter.default}`." if given else ""
    names = format_names(parameter.names if parameter.option else [parameter.usage])
    return names, parameter.meaning + allowed + default
