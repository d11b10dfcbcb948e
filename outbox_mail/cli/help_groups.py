"""The class of every command group: help pages in sections, and the checks that apply to all commands."""

import copy
import sys
from typing import Any, Final

from typer.core import TyperGroup

from outbox_mail.errors import UsageError
from outbox_mail.operations.filter_fields import FILTER_FIELDS
from outbox_mail.operations.messages.action_registry import list_actions

_ACTIONS: Final = [action.name for action in list_actions("mail")]
_PYDANTIC_PREFIX: Final = "Value error, "
SECTIONS: Final = {
    "Development": ("init", "dev"),
    "Monitoring": ("status", "list", "show", "read", "download", "history", "providers", "doctor", "health"),
    "Delivery": ("retry", "resend", *_ACTIONS, "pause", "resume", "restored", "suppressions", "events"),
    "Templates": ("templates", "preview", "send-test"),
    "Personal data": ("person", "erase", "encrypt"),
    "Services": ("run", "relay", "worker", "beat", "flower", "console", "api", "feedback"),
    "Setup": ("migrate", "api-token", "console-user", "version"),
}

_NAME_FILTERS: Final = frozenset(
    {"--feedback", "--kind", "--search", "--source", "--status"}
    | {field.option for fields in FILTER_FIELDS.values() for field in fields}
)
"""The filters that an operator may repeat to mean "either" or "both", rather than to override a default."""


class SectionedHelpGroup(TyperGroup):
    """A command group whose help page wraps long summaries and lists the top-level commands in sections."""

    def resolve_command(self, ctx: Any, args: list[str]) -> tuple[str | None, Any, list[str]]:
        """Find the subcommand, and check whether its arguments repeat an option that takes one value."""
        name, command, arguments = super().resolve_command(ctx, args)
        if command is not None:
            _check_repeated_options(command, arguments, ctx)
        return name, command, arguments

    def invoke(self, ctx: Any) -> Any:
        """Run the subcommand, and reword Typer's less helpful usage errors."""
        try:
            return super().invoke(ctx)
        except Exception as error:
            # Typer uses either Click's exception classes or private copies of them, depending on its version.
            usage_error: Any = error
            message = str(getattr(error, "message", ""))
            if message.startswith("Got unexpected extra argument"):
                usage_error.message += '. Quote a value with spaces, as in --entity "order 42"'
            elif message.startswith(_PYDANTIC_PREFIX):
                usage_error.message = message.removeprefix(_PYDANTIC_PREFIX)
            raise

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        """Write each command with the first paragraph of its help text."""
        width = max(map(len, self.commands), default=0)
        rows = {
            name: (name.ljust(width), " ".join((command.help or "").partition("\n\n")[0].split()))
            for name, command in self.commands.items()
        }
        sections = SECTIONS if ctx.parent is None else {}
        for title, names in {**sections, "Commands": tuple(rows)}.items():
            section = [rows.pop(name) for name in names if name in rows]
            if section:
                with formatter.section(title):
                    formatter.write_dl(section)


def _check_repeated_options(command: Any, arguments: list[str], parent: Any) -> None:
    """Warn about each option with different values, of which Typer keeps only the last.

    Raises ``UsageError`` instead for a recipient, or for a filter that selects what a bulk command changes.
    """
    is_bulk_change = any("--yes" in parameter.opts for parameter in command.params)
    for option, count in _count_repeated_options(command, arguments, parent).items():
        if option == "--to" or (is_bulk_change and option in _NAME_FILTERS):
            raise UsageError(
                option, f"was given {count} times, but takes one value", "Run the command once for each value"
            )
        sys.stderr.write(f"outbox-mail: {option} was given {count} times. Only the last value is used\n")


def _count_repeated_options(command: Any, arguments: list[str], parent: Any) -> dict[str, int]:
    """Return how often each option was given, if it takes one value and was given different ones."""
    # Parse with a copy of the command whose options collect all their values.
    collector = copy.copy(command)
    collector.params = [copy.copy(parameter) for parameter in command.params]
    single_valued = [
        option
        for option in collector.params
        if option.param_type_name == "option" and not (option.multiple or option.is_flag)
    ]
    for option in single_valued:
        option.multiple = True
    # Resilient parsing leaves every other mistake for the real parse to report.
    context = command.context_class(collector, parent=parent, resilient_parsing=True, **command.context_settings)
    values, _extra, _order = collector.make_parser(context).parse_args(list(arguments))
    counts = {}
    for option in single_valued:
        given = values.get(option.name, ())
        if len(set(given)) > 1:
            counts[option.opts[0]] = len(given)
    return counts
