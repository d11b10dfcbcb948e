"""The ``api-token`` and ``console-user`` commands, which create credentials."""

import sys
from typing import Annotated

import typer

from outbox_mail.errors import UsageError
from outbox_mail.operations.auth.console_roles import Role
lazy from outbox_mail.operations.auth.api_tokens import format_token_entry, generate_token, hash_token
lazy from outbox_mail.operations.auth.console_users import format_user_entry


def api_token(
    name: Annotated[str, typer.Argument(help="The client's name, such as shop or billing.")],
    template: Annotated[
        list[str] | None,
        typer.Option(
            "--template", help="A template that the token may send, or a pattern such as 'ORDER_*'. May be repeated."
        ),
    ] = None,
    event: Annotated[
        list[str] | None,
        typer.Option(
            "--event", help="An event type that the token may emit, or a pattern such as 'order.*'. May be repeated."
        ),
    ] = None,
) -> None:
    """Create a token for the HTTP API.

    The command prints a hashed entry for the tokens file. The token itself is shown once, on standard error.
    """
    if not template and not event:
        raise UsageError(
            "api-token", "the token needs at least one permission", "Pass --template 'ORDER_*' or --event 'order.*'"
        )
    token = generate_token()
    sys.stdout.write(format_token_entry(name, hash_token(token), templates=template or (), events=event or ()))
    sys.stdout.flush()
    sys.stderr.write(f"Token for {name}, shown only once: {token}\n")


def console_user(
    name: Annotated[str, typer.Argument(help="The user name, as it will appear in the audit log.")],
    role: Annotated[
        Role,
        typer.Option(
            help="A viewer has read-only access and cannot see addresses. A support user can "
            "also search and act on single messages. An operator has full access."
        ),
    ] = Role.VIEWER,
) -> None:
    """Create a user for the web console.

    The command prompts for the password, or reads it from standard input. It prints a hashed entry for the users file.
    """
    if sys.stdin.isatty():
        password = typer.prompt("Password", hide_input=True, confirmation_prompt=True, err=True)
    else:
        password = sys.stdin.readline().rstrip("\r\n")
    sys.stdout.write(format_user_entry(name, role, password))
