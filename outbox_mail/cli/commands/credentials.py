"""The commands that make an entry for those who may use a service: api-token, console-user."""

from __future__ import annotations

import sys
from typing import Annotated

import typer

from outbox_mail.errors import UsageError
from outbox_mail.operations.auth.console_roles import Role


def api_token(
    name: Annotated[str, typer.Argument(help="Whose it is: shop, billing.")],
    template: Annotated[
        list[str] | None, typer.Option("--template", help="A template that it may use, or a pattern: 'ORDER_*'.")
    ] = None,
    event: Annotated[
        list[str] | None, typer.Option("--event", help="A type of events that it may emit, or a pattern: 'order.*'.")
    ] = None,
) -> None:
    """Make a token for ``outbox-mail api``. Standard output is what the file of tokens needs: append it there.

    The token itself is shown once, on standard error. The file has its hash alone.
    """
    from outbox_mail.operations.auth.api_tokens import hash_of, new_token, table_of

    if not template and not event:
        raise UsageError("api-token", "it may do nothing", "Say what it may: --template 'ORDER_*', --event 'order.*'")
    token = new_token()
    sys.stdout.write(table_of(name, hash_of(token), templates=template or (), events=event or ()))
    sys.stdout.flush()
    sys.stderr.write(f"The token of {name}, shown only once: {token}\n")


def console_user(
    name: Annotated[str, typer.Argument(help="As it will stand in the journal: ayse.")],
    role: Annotated[
        Role,
        typer.Option(
            help="viewer looks, and sees no address; support also finds messages and acts on one at a time; operator "
            "does everything."
        ),
    ] = Role.VIEWER,
) -> None:
    """Make an entry for a user of ``outbox-mail console``. Standard output is what the file of users needs.

    Asks for the password, or reads it from standard input. The file has its hash alone.
    """
    from outbox_mail.operations.auth.console_users import table_of

    if sys.stdin.isatty():
        password = typer.prompt("Password", hide_input=True, confirmation_prompt=True, err=True)
    else:
        password = sys.stdin.readline().rstrip("\r\n")
    sys.stdout.write(table_of(name, role, password))
