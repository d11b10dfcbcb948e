"""The command that shows which mail goes by which provider."""

from __future__ import annotations

from outbox_mail.cli import options
from outbox_mail.cli.output import console, print_json, table, text
from outbox_mail.cli.parsing import database


def providers(json: options.Json = False) -> None:
    """The providers, how each stands, and which mail goes by which.

    Reads the settings as the workers do. A provider that is held gets its mail back when it is resumed, or by itself
    when it fails no more.
    """
    from outbox_mail.operations.status.providers import providers as look
    from outbox_mail.settings import load_settings

    settings = load_settings()
    with database() as connection:
        found, ways = look(connection, settings)
    if json:
        print_json({"providers": found, "routes": ways})
        return
    out = console()
    if not found:
        out.print("None is set here, and no worker has told of one. Set OUTBOX_MAIL_PROVIDER_URL.", soft_wrap=True)
        return
    out.print(
        table(
            ("provider", "url", "limit", "standing"),
            [
                (one.name, one.url, one.limit, text(one.standing, "yellow") if one.standing else text("free", "green"))
                for one in found
            ],
        )
    )
    if ways:
        out.print()
        out.print(table(("mail", "goes by"), [(way.mail, way.providers) for way in ways]))
