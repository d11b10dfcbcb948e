"""A word to whoever mistypes a name."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

from outbox_mail.cli.output import safe
from outbox_mail.cli.parsing import channel, template_places
from outbox_mail.errors import OutboxMailError
from outbox_mail.operations.holds.scope import Scope

if TYPE_CHECKING:
    from collections.abc import Collection

    from psycopg import Connection

    from outbox_mail.operations.filters import Filter


def doubt_filter(connection: Connection[Any], wanted: Filter) -> None:
    """For a filter that found nothing: ``doubt_name`` for each name in it."""
    from outbox_mail.operations.suggestions import names_in

    for scope, value in names_in(wanted):
        doubt_name(connection, scope, value)


def doubt_name(connection: Connection[Any], scope: str, value: str) -> bool:
    """Say on standard error that nothing here has this name, if so; returns whether it was said."""
    from outbox_mail.operations.suggestions import doubt

    if told := doubt(connection, channel(), scope, value, _configured(scope)):
        sys.stderr.write(f"outbox-mail: {safe(told)}\n")
    return bool(told)


def _configured(scope: str) -> Collection[str]:
    """The names that the settings here lead to; none where they are not those of a worker."""
    from outbox_mail.events.destinations.config import destinations_of
    from outbox_mail.mail.providers.config import named_providers
    from outbox_mail.mail.templates import Templates
    from outbox_mail.settings import load_settings

    try:
        if channel().name == "events":
            return tuple(destinations_of(load_settings()).described) if scope == Scope.PROVIDER else ()
        if channel().name != "mail":
            return ()
        if scope == Scope.TEMPLATE:
            places = template_places(missing=True)
            return Templates(places).names() if places else ()
        if scope == Scope.PROVIDER:
            settings = load_settings()
            return () if settings.provider_is_missing else tuple(named_providers(settings).urls)
    except OutboxMailError:
        pass
    return ()
