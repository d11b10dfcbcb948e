"""The commands that each channel has: mail's at the top, another's in its group, as in ``outbox-mail events list``."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Collection
from enum import StrEnum
from typing import TYPE_CHECKING, Annotated, Any, Final, cast

import typer

from outbox_mail.cli.commands import actions, list_messages, pause, show, status
from outbox_mail.cli.parsing import CHANNEL
from outbox_mail.operations.holds.scope import Scope

if TYPE_CHECKING:
    from outbox_mail.outbox.records import Outbox

COMMANDS: Final[dict[str, Callable[..., None]]] = {
    "status": status.status,
    "list": list_messages.list_,
    "show": show.show,
    "requeue": actions.requeue,
    "cancel": actions.cancel,
    "discard": actions.discard,
    "erase": actions.erase,
    "pause": pause.pause,
    "resume": pause.resume,
}


def group(
    name: str,
    kind: str,
    load: Callable[[], Outbox],
    *,
    provider: str = Scope.PROVIDER,
    about: str = "",
    without: Collection[str] = (),
) -> typer.Typer:
    """The commands of another channel, but for those that it has none of, or its own.

    ``kind`` is its word for what mail calls a template, ``provider`` the one for who gets its messages.

    ``load`` gives its tables when a command runs: with them comes the driver, which takes longer than all the rest.
    """

    def choose() -> None:
        CHANNEL.set(load())

    made = typer.Typer(
        name=name,
        help=about or f"The same for {name}.",
        callback=choose,
        no_args_is_help=True,
        rich_markup_mode=None,
        pretty_exceptions_enable=False,
    )
    for command_name, command in COMMANDS.items():
        if command_name not in without:
            made.command(command_name)(in_words_of(kind, provider, command))
    return made


def in_words_of(kind: str, provider: str, command: Callable[..., None]) -> Callable[..., None]:
    """``command`` without the options that are mail's alone."""
    signature = inspect.signature(command, eval_str=True)
    given = dict(signature.parameters)
    given.pop("to", None)
    words = {Scope.TEMPLATE: kind, Scope.PROVIDER: provider}
    for scope, word in words.items():
        if scope in given and word != scope:
            option = Annotated[str | None, typer.Option(f"--{word}", help=f"Only this {word}.")]
            given[scope] = given[scope].replace(annotation=option)
    if "scope" in given:
        named = [words.get(scope, scope.value) for scope in Scope if scope is not Scope.DESTINATION]
        scopes = cast("Any", StrEnum)("Scope", named)
        argument = typer.Argument(help=f"What: everything, or one {kind}, {provider}, tag, ordering key.")
        given["scope"] = given["scope"].replace(annotation=Annotated[scopes, argument])

    @functools.wraps(command)
    def run(**values: Any) -> None:
        if values.get("scope") == provider:
            values["scope"] = Scope.PROVIDER
        command(**values)

    run.__signature__ = signature.replace(parameters=list(given.values()))  # type: ignore[attr-defined]
    run.__annotations__ = {name: parameter.annotation for name, parameter in given.items()}
    return run
