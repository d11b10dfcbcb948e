"""The ``providers`` command."""

from outbox_mail.cli import options
from outbox_mail.cli.environment import connect_database
from outbox_mail.cli.output import build_table, build_text, create_console, print_json
lazy from outbox_mail.operations.status.providers import describe_providers
lazy from outbox_mail.settings import load_settings


def providers(json: options.Json = False) -> None:
    """Show the email providers, their state and the routing rules.

    Run this with the same settings as the workers.
    """
    settings = load_settings()
    with connect_database() as connection:
        descriptions, routes = describe_providers(connection, settings)
    if json:
        print_json({"providers": descriptions, "routes": routes})
        return
    out = create_console()
    if not descriptions:
        out.print(
            "No provider is configured in this environment, and no worker has reported one. Set "
            "OUTBOX_MAIL_PROVIDER_URL.",
            soft_wrap=True,
        )
        return
    rows = []
    for provider in descriptions:
        if provider.hold_summary:
            state = build_text(provider.hold_summary, "yellow")
        else:
            state = build_text("available", "green")
        rows.append((provider.name, provider.url, provider.limit, state))
    out.print(build_table(("provider", "url", "limit", "state"), rows, optional=("url", "limit")))
    if routes:
        out.print()
        out.print(build_table(("email", "providers"), [(route.mail, route.providers) for route in routes]))
