"""Whether secret parameters are encrypted while they wait."""

from __future__ import annotations

from contextlib import nullcontext
from typing import Any, Final

from psycopg import Connection

from outbox_mail.errors import ConfigurationError, TemplateError
from outbox_mail.mail.outbox import MAIL
from outbox_mail.mail.secrets.bulk_update import sensitive_manifests
from outbox_mail.mail.secrets.keys import SETTING, keys_of
from outbox_mail.mail.secrets.stored_parameters import SECRETS
from outbox_mail.mail.templates import Templates
from outbox_mail.mail.templates.database_source import DatabaseShelf
from outbox_mail.mail.templates.sources import open_places
from outbox_mail.operations.doctor.configuration import without_keys
from outbox_mail.operations.doctor.finding import Check, ok, problem, warning
from outbox_mail.outbox.status import Status
from outbox_mail.settings import Settings

_NEWEST: Final = 1000


def secrets(connection: Connection[Any], settings: Settings) -> Check | list[Check]:
    """Whether there are keys, and every producer uses them."""
    if settings.only_events:
        return []
    try:
        keys = keys_of(settings.parameter_keys.get_secret_value())
    except ConfigurationError as error:
        return problem("secrets", str(error), "No worker starts meanwhile")
    if keys is None:
        readable_by_all = f"{SETTING} is not set: the table has them in clear text until their mail is SENT"
        return ok("secrets", without_keys(settings, readable_by_all))
    try:
        places = open_places(settings.templates, DatabaseShelf(lambda: nullcontext(connection)))
        names = list(sensitive_manifests(connection, Templates(places)))
    except (ConfigurationError, TemplateError):
        return []  # the check of the templates says so
    readable = connection.execute(
        f"""SELECT DISTINCT m.template
            FROM (SELECT status, template, parameters FROM {MAIL.table} ORDER BY id DESC LIMIT {_NEWEST}) m
            WHERE m.status = '{Status.PENDING}' AND m.template = ANY (%s) AND NOT m.parameters ? '{SECRETS}'""",
        [names],
    ).fetchall()
    if readable:
        return warning(
            "secrets",
            f"some producer does not encrypt those of {', '.join(sorted(name for (name,) in readable))}",
            f"Give it {SETTING}, and manifests or sensitive to enqueue. Then run outbox-mail encrypt",
        )
    return ok("secrets", f"encrypted by the key {keys.ids[0]} until they are SENT")
