"""Changes what rows have of sensitive parameters: takes it out when nobody needs it, encrypts it by the newest key."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from typing import Any, Final
from uuid import UUID

from psycopg import Connection
from psycopg.rows import class_row
from psycopg.types.json import Jsonb, set_json_loads

from outbox_mail.errors import DeliveryError, TemplateError
from outbox_mail.mail.outbox import MAIL
from outbox_mail.mail.secrets.keys import Keys
from outbox_mail.mail.secrets.stored_parameters import SECRETS, decrypted, encrypted, names_in, without_secrets
from outbox_mail.mail.templates import Templates
from outbox_mail.mail.templates.manifest import OF_READY_MADE, Manifest
from outbox_mail.mail.templates.names import READY_MADE
from outbox_mail.mail.templates.placeholders import sensitive_names, stand_in, stand_ins
from outbox_mail.mail.templates.snapshots import last_manifests
from outbox_mail.outbox.db.json import from_json
from outbox_mail.outbox.retention import DAY_SECONDS, PAUSE_SECONDS, sleep
from outbox_mail.outbox.status import STATUS_STAMPS, Status

_BATCH: Final = 500
_PAGE: Final = 5000
_FIRST: Final = UUID(int=0)

_COLUMNS: Final = "m.id, m.template, m.schema_version, m.parameters"
_MAY_HAVE: Final = f"(m.template = ANY (%(templates)s) OR m.parameters ? '{SECRETS}')"
_STILL_HAS: Final = f"""(NOT m.parameters ? '{SECRETS}'
    OR jsonb_path_exists(m.parameters, '$."{SECRETS}".* ? (@ != null)'))"""

Manifests = Mapping[str, Manifest]


@dataclass(frozen=True, slots=True)
class _Row:
    id: UUID
    template: str
    schema_version: int
    parameters: dict[str, Any] | str
    """Text where Python can't hold them: who knows where a secret stands in it."""


_Change = Callable[[_Row], dict[str, Any] | None]
"""A row's new parameters; None: they stay."""


def sensitive_manifests(connection: Connection[Any], templates: Templates) -> dict[str, Manifest]:
    """The templates that call some parameter sensitive, and what producers composed.

    Of those that are gone or broken it is what they said when mails were last made of them.
    """
    found = {READY_MADE: OF_READY_MADE}
    for name in templates.names():
        try:
            found[name] = templates.manifest(name)
        except TemplateError:
            continue  # doctor tells of it
    found |= last_manifests(connection, besides=found)
    return {name: manifest for name, manifest in found.items() if manifest.sensitive}


def remove_sent_secrets(connection: Connection[Any], templates: Templates | None, ids: Sequence[UUID]) -> None:
    """Remove the sensitive parameters from these SENT rows.

    If the templates cannot be read, the manifests stored when they were last rendered say what is sensitive.
    """
    manifests = None
    if templates is not None:
        with suppress(TemplateError):
            manifests = sensitive_manifests(connection, templates)
    if manifests is None:
        manifests = last_manifests(connection, besides=()) | {READY_MADE: OF_READY_MADE}
    _rewrite(connection, MAIL.table, ids, Status.SENT, _without(manifests))


def take_out(
    connection: Connection[Any],
    manifests: Manifests,
    *,
    status: Status,
    older_than_days: float,
    worthless: bool = False,
    wait: Callable[[float], bool] = sleep,
) -> int:
    """Take secrets out of rows that have been in ``status`` for so long; returns of how many.

    ``worthless``: out of those that have expired, too, by their own word or their template's. Looks at some rows in a
    statement, and pauses by ``wait``, whose True ends it.
    """
    sql = _over_sql(status, worthless=worthless)
    given = {
        "templates": list(manifests),
        "worth_seconds": [manifest.expires_after_seconds for manifest in manifests.values()],
        "older_than_seconds": older_than_days * DAY_SECONDS,
    }
    count, after = 0, "-infinity"
    while page := connection.execute(sql, given | {"after": after}).fetchone():
        ids, after = page
        for start in range(0, len(ids), _BATCH):
            count += _rewrite(connection, MAIL.table, ids[start : start + _BATCH], status, _without(manifests))
        if wait(PAUSE_SECONDS):
            break
    return count


@cache
def _over_sql(status: Status, *, worthless: bool) -> str:
    """Whose secrets are to go among the next rows, and where the ones after them begin; no row when there are none."""
    stamp = f"m.{STATUS_STAMPS[status]}"
    old = f"{stamp} <= now() - make_interval(secs => %(older_than_seconds)s)"
    expired = "m.expires_at <= now() OR greatest(m.created_at, m.send_at) + make_interval(secs => w.seconds) <= now()"
    over = f"({old} OR {expired})" if worthless else old
    return f"""
        SELECT coalesce(array_agg(m.id) FILTER (WHERE {_MAY_HAVE} AND {_STILL_HAS} AND {over}), '{{}}'),
            max({stamp})::text
        FROM (SELECT * FROM {MAIL.table} m
            WHERE m.status = '{status}' AND {stamp} > %(after)s::timestamptz {"" if worthless else f"AND {old}"}
            ORDER BY {stamp} FETCH FIRST {_PAGE} ROWS WITH TIES) m
        LEFT JOIN unnest(%(templates)s::text[], %(worth_seconds)s::float8[]) w (template, seconds)
            ON w.template = m.template
        HAVING count(*) > 0"""


def encrypt_all(connection: Connection[Any], manifests: Manifests, keys: Keys | None) -> tuple[int, int]:
    """Encrypt by the newest key, if any, what waits or FAILED, and take it out of all that is SENT or archived.

    Returns how many rows were encrypted, and out of how many it was taken. What is being sent stays as it is.
    """
    changed = 0
    if keys is not None:
        for status in (Status.PENDING, Status.FAILED):
            changed += _rewrite_all(connection, MAIL.table, manifests, status, _encrypted(manifests, keys))
    out = _rewrite_all(connection, MAIL.table, manifests, Status.SENT, _without(manifests))
    return changed, out + _rewrite_all(connection, MAIL.archive, manifests, None, _without(manifests))


def _rewrite_all(
    connection: Connection[Any], table: str, manifests: Manifests, status: Status | None, change: _Change
) -> int:
    count, after = 0, _FIRST
    of_status = f"AND m.status = '{status}'" if status else ""
    while ids := [
        id_
        for (id_,) in connection.execute(
            f"""SELECT m.id FROM {table} m WHERE m.id > %(after)s AND {_MAY_HAVE} {of_status}
                ORDER BY m.id LIMIT {_BATCH}""",
            {"after": after, "templates": list(manifests)},
        )
    ]:
        if changed := _rewrite(connection, table, ids, status, change):
            count += changed
            # The database has other work, too.
            sleep(PAUSE_SECONDS)
        after = ids[-1]
    return count


def _rewrite(
    connection: Connection[Any], table: str, ids: Sequence[UUID], status: Status | None, change: _Change
) -> int:
    """Those that somebody has locked, or that have gone on meanwhile, stay as they are."""
    given = {"ids": list(ids), "status": status}
    with connection.transaction(), connection.cursor(row_factory=class_row(_Row)) as cursor:
        set_json_loads(from_json, cursor)
        rows = cursor.execute(
            f"""SELECT {_COLUMNS} FROM {table} m
                WHERE m.id = ANY (%(ids)s) AND (%(status)s::text IS NULL OR m.status = %(status)s)
                FOR UPDATE SKIP LOCKED""",
            given,
        ).fetchall()
        changes = {row.id: changed for row in rows if (changed := change(row)) is not None}
        if changes:
            connection.execute(
                f"""UPDATE {table} m SET parameters = c.parameters
                    FROM unnest(%s::uuid[], %s::jsonb[]) c (id, parameters) WHERE m.id = c.id""",
                [list(changes), [Jsonb(each) for each in changes.values()]],
            )
    return len(changes)


def _without(manifests: Manifests) -> _Change:
    def change(row: _Row) -> dict[str, Any] | None:
        if isinstance(row.parameters, str):
            return {}
        known = names_in(row.parameters)
        waits = {name for name in known if row.parameters[SECRETS][name] is not None}
        clear = _clear(manifests, row, row.parameters) - known
        if not waits and not clear:
            return None
        # What is encrypted is not looked at: it counts as text.
        values = {**dict.fromkeys(waits, ""), **{name: row.parameters[name] for name in clear}}
        hidden = {name: stand_in(value) for name, value in values.items()}
        if row.template in manifests:
            hidden |= stand_ins(manifests[row.template], row.schema_version, values)
        return without_secrets(row.parameters, hidden)

    return change


def _encrypted(manifests: Manifests, keys: Keys) -> _Change:
    newest = f"{keys.ids[0]}:"

    def change(row: _Row) -> dict[str, Any] | None:
        if isinstance(row.parameters, str):
            return None  # no worker sends it, and it leaves the row when it is old
        known = names_in(row.parameters)
        clear = _clear(manifests, row, row.parameters) - known
        if not clear and all(str(row.parameters[SECRETS][name]).startswith(newest) for name in known):
            return None
        try:
            opened = decrypted(row.id, row.parameters, keys) if known else row.parameters
        except DeliveryError:
            return None  # it has left the row, or its key is gone
        return encrypted(row.id, opened, known | clear, keys)

    return change


def _clear(manifests: Manifests, row: _Row, parameters: Mapping[str, Any]) -> set[str]:
    manifest = manifests.get(row.template)
    return sensitive_names(manifest, row.schema_version).keys() & parameters.keys() if manifest else set()
