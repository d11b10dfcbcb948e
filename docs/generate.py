"""Fills what follows from the code into the pages of docs/reference: ``python docs/generate.py``. A test compares them.

A page keeps its prose; what stands between ``<!-- generated: NAME -->`` and ``<!-- end -->`` is written here.
``roles.sql`` is written here as a whole.
"""

from __future__ import annotations

import ast
import dataclasses
import inspect
import re
import textwrap
import types
import typing
from collections.abc import Callable, Iterable, Iterator
from enum import Enum, StrEnum
from functools import partial
from pathlib import Path
from typing import Any, Final

import typer

import outbox_mail
from outbox_mail import errors
from outbox_mail.cli.app import app
from outbox_mail.errors import ErrorClass, OutboxMailError
from outbox_mail.events.destinations import http
from outbox_mail.mail.providers.base import Capabilities
from outbox_mail.mail.providers.http.error_rules import Rule
from outbox_mail.mail.providers.http.provider import HttpProvider
from outbox_mail.mail.providers.http.statuses import STATUSES
from outbox_mail.mail.providers.registry import capabilities_of, own_schemes
from outbox_mail.mail.providers.smtp.classify import WORDS, Fault
from outbox_mail.net.http.response import StatusRule
from outbox_mail.operations.schema.grants import PARTS, PREFIX, roles_sql
from outbox_mail.settings import ENV_PREFIX, Settings
from outbox_mail.telemetry.gauges import GAUGES, GAUGES_OF_EVENTS, GAUGES_OF_MAIL, Gauge
from outbox_mail.telemetry.log_signals import LEVELS, event_name
from outbox_mail.telemetry.metric_definitions import METRICS

REFERENCE: Final = Path(__file__).parent / "reference"
_BLOCK: Final = re.compile(r"(<!-- generated: (\w+) -->\n).*?(<!-- end -->)", re.DOTALL)
_LOG_LEVELS: Final = {10: "debug", 20: "info", 30: "warning", 40: "error"}
_KINDS: Final = {bool: "true or false", int: "whole number", float: "number", str: "text"}
_BOUNDS: Final = {"gt": "above", "ge": "from", "lt": "below", "le": "to"}
_LONGEST_CALL: Final = 110
_SETTINGS_FROM: Final = {
    "database_url": "Servers",
    "templates": "Mails",
    "redirect_to": "Staging",
    "attachment_stores": "Attachments",
    "lease_seconds": "Workers that die or hang",
    "max_attempts": "Retries and providers that fail",
    "relay_batch_size": "The relay",
    "retention_interval_seconds": "Retention",
    "worker_concurrency": "Processes, metrics and logs",
}
"""The headings of the settings' page, by the first setting below each."""


def filled(page: str) -> str:
    """``page`` with each of its blocks as the code is now."""
    return _BLOCK.sub(lambda found: f"{found[1]}\n{BLOCKS[found[2]]()}\n\n{found[3]}", page)


def table(headings: Iterable[str], rows: Iterable[Iterable[str]]) -> str:
    """A Markdown table."""
    headings = list(headings)
    lines = [headings, ["---"] * len(headings), *([cell.replace("|", "\\|") for cell in row] for row in rows)]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def prose(text: str | None) -> str:
    """A docstring in Markdown, one line for each paragraph."""
    paragraphs = inspect.cleandoc(text or "").split("\n\n")
    return "\n\n".join(" ".join(paragraph.split()).replace("``", "`") for paragraph in paragraphs)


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
        """As it stands in the usage line."""
        if self.option:
            return f"{self.names[0]} …"
        return self.names[0] if self.required or self.names[0].startswith("[") else f"[{self.names[0]}]"


def commands() -> str:
    """Every command with its arguments and options."""
    parts = []
    for command, group in _all_commands():
        if command.callback is None:
            continue
        name = f"{group} {command.name or command.callback.__name__}".strip()
        parameters = [
            _parameter(given) for given in inspect.signature(command.callback, eval_str=True).parameters.values()
        ]
        needed = [parameter.usage for parameter in parameters if parameter.required or not parameter.option]
        parts += [f"## `outbox-mail {name}`", prose(command.callback.__doc__)]
        parts.append(f"```\n{' '.join(['outbox-mail', name, *needed, '[OPTIONS]'])}\n```")
        if parameters:
            parts.append(table(("Argument or option", "Default", "Meaning"), map(_row, parameters)))
    return "\n\n".join(parts)


def _all_commands() -> Iterator[tuple[typer.models.CommandInfo, str]]:
    for command in app.registered_commands:
        yield command, ""
    for group in app.registered_groups:
        if group.typer_instance is not None:
            for command in group.typer_instance.registered_commands:
                yield command, str(group.typer_instance.info.name)


def _parameter(given: inspect.Parameter) -> Parameter:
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


def _row(parameter: Parameter) -> tuple[str, str, str]:
    given = parameter.default not in (None, False, "")
    default = "required" if parameter.required else f"`{parameter.default}`" if given else ""
    allowed = f" One of {_ticked(parameter.choices)}." if parameter.choices else ""
    names = _ticked(parameter.names if parameter.option else [parameter.usage])
    return names, default, parameter.meaning + allowed


def settings() -> str:
    """Every setting, under the heading that stands before it."""
    groups: dict[str, list[tuple[str, ...]]] = {}
    heading = ""
    for name, field in Settings.model_fields.items():
        heading = _SETTINGS_FROM.get(name, heading)
        groups.setdefault(heading, []).append(
            (
                f"`{ENV_PREFIX}{name.upper()}`",
                "required" if field.is_required() else _default(field.default),
                _kind(field.annotation, field.metadata),
                field.description or "",
            )
        )
    columns = ("Variable", "Default", "Kind", "Meaning")
    return "\n\n".join(f"## {heading}\n\n{table(columns, rows)}" for heading, rows in groups.items())


def _default(value: Any) -> str:
    if hasattr(value, "get_secret_value"):
        value = value.get_secret_value()
    if isinstance(value, tuple):
        value = ",".join(f"{item:g}" if isinstance(item, float) else str(item) for item in value)
    if isinstance(value, bool):
        value = str(value).lower()
    return f"`{value}`" if value not in (None, "") else ""


def _kind(annotation: Any, metadata: Iterable[Any]) -> str:
    origin = typing.get_origin(annotation)
    if origin is typing.Literal:
        return " or ".join(f"`{choice}`" for choice in typing.get_args(annotation))
    if origin in {types.UnionType, typing.Union}:
        return " or ".join(_kind(part, ()) for part in typing.get_args(annotation) if part is not types.NoneType)
    if origin is tuple:
        return "list"
    bounds = (
        f"{word} {bound:g}"
        for constraint in metadata
        for attribute, word in _BOUNDS.items()
        if (bound := getattr(constraint, attribute, None)) is not None
    )
    return " ".join([_KINDS.get(annotation, "secret text"), *bounds])


def rules() -> str:
    """What the settings' check of each other refuses, in its own words."""
    tree = ast.parse(textwrap.dedent(inspect.getsource(Settings)))
    functions = (node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef))
    checks = (node for node in functions if any("model_validator" in ast.dump(how) for how in node.decorator_list))
    raised = (call for check in checks for call in ast.walk(check) if isinstance(call, ast.Call))
    texts = ("".join(_literal(call.args[0])) for call in raised if ast.unparse(call.func) == "ValueError")
    return "\n".join(f"- {text.replace(' (…)', '')}" for text in texts)


def _literal(node: ast.expr) -> Iterator[str]:
    if isinstance(node, ast.JoinedStr):
        for part in node.values:
            yield from _literal(part)
    else:
        yield str(node.value) if isinstance(node, ast.Constant) else "…"


def gauges(listed: Iterable[Gauge]) -> str:
    """Gauges of the tables."""
    rows = ((f"`{gauge.name}`", _ticked(gauge.labels), gauge.meaning) for gauge in listed)
    return table(("Metric", "Labels", "Meaning"), rows)


def metrics() -> str:
    """What is counted."""
    return table(
        ("Metric", "Kind", "Labels", "Meaning"),
        ((f"`{metric.name}`", metric.kind.value, _ticked(metric.labels), metric.meaning) for metric in METRICS),
    )


def _ticked(names: Iterable[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)


def signal_kinds() -> str:
    """Every signal."""
    return table(
        ("Signal", "When", "Fields", "Logged as"),
        (
            (
                f"`{kind.__name__}`",
                prose(kind.__doc__),
                _ticked(
                    [
                        *(field.name for field in dataclasses.fields(kind)),
                        *(name for name, _ in inspect.getmembers(kind, lambda member: isinstance(member, property))),
                    ]
                ),
                f"`{event_name(kind)}`, {_LOG_LEVELS[LEVELS[kind]]}",
            )
            for kind in LEVELS
        ),
    )


def error_classes() -> str:
    """The classes of failure with the words that stand beside them."""
    meanings = dict(re.findall(r'(\w+) = "\w+"\n\s+"""(.*?)"""', inspect.getsource(ErrorClass)))
    return table(("Class", "Meaning"), ((f"`{kind.value}`", meanings[kind.name]) for kind in ErrorClass))


def exceptions() -> str:
    """The one tree of errors."""
    kinds = (kind for kind in vars(errors).values() if inspect.isclass(kind) and issubclass(kind, OutboxMailError))
    rows = (
        (f"`{kind.__name__}`", f"`{kind.__mro__[1].__name__}`", prose(kind.__doc__).partition("\n\n")[0])
        for kind in kinds
    )
    return table(("Exception", "Is a", "Meaning"), rows)


def capabilities() -> str:
    """What each provider can carry."""
    headings = (
        *("Provider", "Token", "As composed", "Message-ID kept", "Attachments", "Pictures", "Headers", "Bcc alone"),
        *("Non-ASCII", "Outcome for each", "Recipients", "Bytes", "Batch"),
    )
    return table(headings, ((f"`{scheme}`", *_carried(capabilities_of(scheme))) for scheme in own_schemes()))


def _carried(can: Capabilities) -> Iterator[str]:
    yield f"{can.idempotency_seconds / 3600:g} h" if can.idempotency_seconds else "no"
    headers = f"but {_ticked(sorted(can.refused_headers))}" if can.headers and can.refused_headers else can.headers
    for one in (can.raw, can.keeps_message_id, can.attachments, can.inline_images, headers, can.hidden_only):
        yield one if isinstance(one, str) else "yes" if one else "no"
    yield "yes" if can.utf8_addresses else "no"
    yield "yes" if can.recipient_outcomes else "no"
    yield "" if can.max_recipients is None else f"{can.max_recipients:,}"
    yield "" if can.max_bytes is None else f"{can.max_bytes:,}"
    yield "" if can.batch == 1 else f"{can.batch:,}"


def refusals(provider: type[HttpProvider]) -> str:
    """What the refusals of an API mean where they say more than their status."""
    rows = ((_told(rule), rule.error_class.value, rule.meaning) for rule in provider.rules)
    return table(("Answer", "Class", "Why"), rows)


def statuses(rules: Iterable[StatusRule]) -> str:
    """What a status means where the answer does not say more."""
    rows = ((rule.statuses.replace(" ", ", "), rule.error_class.value, rule.meaning) for rule in rules)
    return table(("Status", "Class", "Why"), rows)


def _told(rule: Rule) -> str:
    words = f'"{rule.words}"' if rule.words else ""
    return " ".join(filter(None, (str(rule.status or ""), _ticked(rule.codes), words)))


def apis() -> dict[str, type[HttpProvider]]:
    """This library's providers with an HTTP API, by name."""
    for scheme in own_schemes():
        capabilities_of(scheme)
    return {kind.name: kind for kind in HttpProvider.__subclasses__() if kind.rules}


_COMES_OF_IT: Final = {
    Fault.MESSAGE: "The mail ends FAILED; a 4yz is tried again.",
    Fault.RECIPIENT: "This recipient is refused, and the others get the mail; for a 4yz it is tried again.",
    Fault.QUOTA: "All mail waits for as long as the server says, or until one gets through. No attempt is counted.",
    Fault.PACE: "All mail slows down. No attempt is counted.",
    Fault.CONNECTIONS: "Mail waits for one of the connections that the server allows. No attempt is counted.",
    Fault.OPERATOR: "The provider is held and an alert fires. Its mail waits, and no attempt is counted.",
    Fault.RELAY: "An idle provider is held. Otherwise it is treated as an unrecognised rejection.",
}


def smtp_faults() -> str:
    """What mail servers write, and whose fault that is."""
    rows = (
        (words.fault.value, "<br>".join(f"`{example}`" for example in words.examples), _COMES_OF_IT[words.fault])
        for words in WORDS
    )
    return table(("Fault of", "Such as", "What comes of it"), rows)


def python_api() -> str:
    """What ``outbox_mail`` offers, by its subject."""
    groups: dict[str, list[str]] = {"mail": [], "events": [], "constants": [], "errors": []}
    for name in sorted(outbox_mail.__all__, key=_place):
        found = getattr(outbox_mail, name)
        written = class_reference(found) if inspect.isclass(found) else function_reference(found)
        groups[found.__module__.split(".")[1]].append(f"### `{name}`\n\n{written}")
    headings = ("Ask for mail", "Emit events", "For both", "Errors")
    return "\n\n".join("\n\n".join((f"## {each}", *groups[key])) for each, key in zip(headings, groups, strict=True))


def _place(name: str) -> tuple[bool, str, bool]:
    """Functions before classes, each before its asynchronous form."""
    is_form = name[0] == "a" and name[1:] in outbox_mail.__all__
    return inspect.isclass(getattr(outbox_mail, name)), name[is_form:], is_form


def function_reference(function: Callable[..., Any], owner: str = "") -> str:
    """How it is called, and what its docstring says."""
    called = f"{'await ' if inspect.iscoroutinefunction(function) else ''}{owner}{function.__name__}"
    # Annotations are texts in these modules.
    signature = re.sub(r"Unpack\[(\w+)\]", r"\1", str(inspect.signature(function)).replace("'", ""))
    if len(called + signature) > _LONGEST_CALL:
        arguments, _, result = signature[1:].rpartition(")")
        # One a line; commas within brackets belong to a type.
        signature = re.sub(r", (?![^\[]*\])", ",\n    ", f"(\n    {arguments}") + f",\n){result}"
    return f"```python\n{called}{signature}\n```\n\n{explained(function.__doc__)}"


def class_reference(kind: Any) -> str:
    """What its docstring says, then its keys, its values, or the functions that make one."""
    parts = [explained(kind.__doc__)]
    if typing.is_typeddict(kind):
        given = {name: each.__forward_arg__ for name, each in kind.__annotations__.items()}
        needed = {
            name for name, text in given.items() if text.startswith("Required[") or name in kind.__required_keys__
        }
        plain = {name: re.sub(r"^Required\[(.*)\]$", r"\1", text) for name, text in given.items()}
        rows = (
            (f"`{name}`", f"`{plain[name]}`", "yes" if name in needed else "")
            for name in sorted(plain, key=lambda name: name not in needed)
        )
        parts.append(table(("Key", "Type", "Needed"), rows))
    elif issubclass(kind, Enum):
        meanings = re.findall(r'(\w+) = \w+\n(?:\s+"""(.*?)""")?', inspect.getsource(kind))
        parts.append(table(("Value", "Meaning"), ((f"`{kind.__name__}.{name}`", text) for name, text in meanings)))
    for name, made_by in inspect.getmembers(kind, inspect.ismethod):
        if not name.startswith("_"):
            parts.append(f"#### `{kind.__name__}.{name}`\n\n{function_reference(made_by, f'{kind.__name__}.')}")
    return "\n\n".join(parts)


def explained(text: str | None) -> str:
    """A docstring in Markdown; what it defines, each term above its indented meaning, becomes a list."""
    defined = re.sub(r"^(\S.*)\n {4}(?=\S)", r"\n- \1: ", inspect.cleandoc(text or ""), flags=re.MULTILINE)
    return re.sub(r"\n\n(?=- )", "\n", prose(defined)).replace("\n- ", "\n\n- ", 1)


def roles() -> str:
    """Who has a role in PostgreSQL."""
    rows = ((f"`{PREFIX}{name}`", part.does, part.never[0].upper() + part.never[1:]) for name, part in PARTS.items())
    return table(("Role", "For", "Limits"), rows)


BLOCKS: Final[dict[str, Callable[[], str]]] = {
    "python_api": python_api,
    "commands": commands,
    "settings": settings,
    "rules": rules,
    "gauges": partial(gauges, GAUGES),
    "gauges_of_mail": partial(gauges, GAUGES_OF_MAIL),
    "gauges_of_events": partial(gauges, GAUGES_OF_EVENTS),
    "metrics": metrics,
    "signals": signal_kinds,
    "error_classes": error_classes,
    "exceptions": exceptions,
    "capabilities": capabilities,
    **{f"refusals_{name}": partial(refusals, provider) for name, provider in apis().items()},
    "statuses": partial(statuses, STATUSES),
    "event_statuses": partial(statuses, http.STATUSES),
    "smtp_faults": smtp_faults,
    "roles": roles,
}


if __name__ == "__main__":
    for path in sorted(REFERENCE.rglob("*.md")):
        path.write_text(filled(path.read_text()))
    (REFERENCE / "roles.sql").write_text(roles_sql())
