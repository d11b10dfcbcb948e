"""Generate the command reference from the CLI's definitions."""

import dataclasses
import difflib
import inspect
import re
import typing
from collections import Counter
from collections.abc import Iterable, Iterator
from enum import StrEnum
from typing import Any, Final

import typer

from docs.markdown_format import format_names, join_names, render_prose, render_table
from outbox_mail.cli.app import app
from outbox_mail.cli.filter_options import build_filter_annotations

_COMMANDS_OF_BOTH_CHANNELS: Final = ("status", "list", "requeue", "cancel", "discard", "pause", "resume")
_SHARED_ARGUMENTS: Final = {"`ID`", "`[ID]...`", "`DESTINATION`", "`[ARGUMENT]...`"}
_LIST_FILTERS: Final = "Accepts every filter of [`{}`](#outbox-mail-list)."
_REQUIRED_NOTE: Final = re.compile(r" Required( unless --dry-run is set)?\.$")
_SENTENCE_END: Final = re.compile(r"(?<=\.)\s+")


@dataclasses.dataclass(frozen=True)
class Parameter:
    """One argument or option of a command."""

    names: tuple[str, ...]
    option: bool
    required: bool
    default: Any
    choices: tuple[str, ...]
    meaning: str
    hidden: bool

    @property
    def usage(self) -> str:
        """The parameter as shown in the argument list."""
        if self.option:
            return f"{self.names[0]} …"
        return self.names[0] if self.required or self.names[0].startswith("[") else f"[{self.names[0]}]"


@dataclasses.dataclass(frozen=True)
class Command:
    """The help text and parameters of a command."""

    help: str
    parameters: list[Parameter]


def render_commands() -> str:
    """Render the shared options, then each command with its remaining arguments and options.

    The ``events`` variant of an email command is documented in that command's section.
    """
    commands = {
        f"{group}{command.name or command.callback.__name__}": Command(
            render_prose(command.help or command.callback.__doc__),
            [_parse_parameter(each) for each in inspect.signature(command.callback, eval_str=True).parameters.values()],
        )
        for command, group in _list_commands()
        if command.callback
    }
    variants = {name: commands.pop(f"events {name}") for name in _COMMANDS_OF_BOTH_CHANNELS}
    shared = _find_shared_rows(
        [*command.parameters, *variants.get(name, command).parameters] for name, command in commands.items()
    )
    commands = {name: _refer_to_list_filters(name, command) for name, command in commands.items()}
    variants = {name: _refer_to_list_filters(f"events {name}", command) for name, command in variants.items()}
    parts = [render_table(("Parameter", "Description"), shared.items())]
    first_uses: dict[tuple[str, str], str] = {}
    for name, command in commands.items():
        parts += [f"## `outbox-mail {name}`", command.help]
        parts += _render_parameters(name, command.parameters, shared, first_uses)
        if name in variants:
            parts.append(_render_events_variant(name, command, variants[name]))
    return "\n\n".join(parts)


def _refer_to_list_filters(name: str, command: Command) -> Command:
    """Replace an action's filter options with a link to the list command, where they are described."""
    channel, list_name = ("events", "events list") if name.startswith("events ") else ("mail", "list")
    filters = {f"--{each.replace('_', '-')}" for each in build_filter_annotations(channel)}
    if name == list_name or not filters <= {each.names[0] for each in command.parameters}:
        return command
    return Command(
        f"{command.help}\n\n{_LIST_FILTERS.format(list_name)}",
        [each for each in command.parameters if each.names[0] not in filters],
    )


def _find_shared_rows(sections: Iterable[list[Parameter]]) -> dict[str, str]:
    """Return the most common description of each parameter, if several sections use it."""
    counts: Counter[tuple[str, str]] = Counter()
    for group in sections:
        counts.update(dict.fromkeys((_format_row(each) for each in group if not each.hidden), 1))
    rows: dict[str, str] = {}
    for (names, description), count in counts.most_common():
        if count > 1 and (names.startswith("`--") or names in _SHARED_ARGUMENTS):
            rows.setdefault(names, description)
    return dict(sorted(rows.items()))


def _render_parameters(
    command: str, parameters: list[Parameter], shared: dict[str, str], first_uses: dict[tuple[str, str], str]
) -> Iterator[str]:
    """Yield a command's argument list, its own parameters and the names of its shared options.

    ``first_uses`` maps each description that is already on the page to its command, so that it is not repeated.
    """
    listed = [each for each in parameters if each.required or not each.option]
    # The list below already shows arguments in order, unless they are shared or mixed with required options.
    if any(each.option or _format_row(each) in shared.items() for each in listed):
        yield f"Arguments: `{' '.join(each.usage for each in listed)}`"
    items, shared_options = [], []
    for parameter in parameters:
        names, description = row = _format_row(parameter)
        if shared.get(names) == description:
            shared_options += parameter.names[:1] if parameter.option else ()
        elif names in shared and description.startswith(shared[names]):
            items.append(f"- {names}:{description.removeprefix(shared[names])}")
        elif first_uses.setdefault(row, command) != command:
            items.append(f"- {names}: As for `{first_uses[row]}`.")
        else:
            items.append(f"- {names}: {description}")
    if items:
        yield "\n".join(items)
    if shared_options:
        yield f"[Shared options](#shared-options): {format_names(shared_options)}."


def _render_events_variant(name: str, mail: Command, events: Command) -> str:
    """Describe how the ``events`` variant of a command differs from the email one."""
    before, after = ({each.names[0]: each for each in command.parameters} for command in (mail, events))
    text = f"For events, use `outbox-mail events {name}`"
    if added := [option for option in after if option not in before]:
        removed = [option for option in before if option not in after]
        text += f", which takes {join_names(added)} instead of {join_names(removed)}"
    for option, each in after.items():
        if option in before and each.choices != before[option].choices:
            text += f", where `{option}` is one of {format_names(each.choices)}"
    # Most sentences differ only in saying "delivery" for "message".
    known = _SENTENCE_END.split(mail.help)
    new = [each for each in _SENTENCE_END.split(events.help) if not difflib.get_close_matches(each, known)]
    return " ".join([f"{text}.", *new])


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
    # An option that the command itself requires is shown like any other required option.
    meaning, required_notes = _REQUIRED_NOTE.subn("", info.help or "")
    return Parameter(
        names=tuple(decl for decl in (info.default, *(info.param_decls or ())) if str(decl).startswith("-")) or (name,),
        option=option,
        required=given.default is inspect.Parameter.empty or required_notes > 0,
        default=given.default,
        choices=tuple(choice.value for part in parts for choice in part),
        meaning=meaning,
        hidden=info.hidden,
    )


def _format_row(parameter: Parameter) -> tuple[str, str]:
    allowed = f" One of {format_names(parameter.choices)}." if parameter.choices else ""
    given = not parameter.required and parameter.default not in (None, False, "")
    default = f" Default: `{parameter.default}`." if given else ""
    names = format_names(parameter.names if parameter.option else [parameter.usage])
    return names, parameter.meaning + allowed + default
