"""Render a sample of the pending emails, to find those that a template change breaks before they are due."""

import json
import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final
from uuid import UUID

import psycopg
from psycopg import Connection
from psycopg.rows import dict_row

from outbox_mail.errors import DeliveryError
from outbox_mail.mail.categories import get_sample_link
from outbox_mail.mail.outbox import MAIL
from outbox_mail.mail.parameter_types.restore import restore_parameters
from outbox_mail.mail.secrets.keys import SETTING, KeyRing
from outbox_mail.mail.secrets.stored_parameters import (
    SECRETS,
    decrypt_parameter_types,
    decrypt_parameters,
    get_secret_names,
)
from outbox_mail.mail.templates import Templates
from outbox_mail.mail.templates.names import RESERVED_NAMES
from outbox_mail.outbox.status import Status
from outbox_mail.text import format_quantity

SAMPLE_SIZE: Final = 20
"""How many of a template's oldest and newest emails are rendered, whatever their parameters."""
_MAX_EMAILS: Final = 1000
_MAX_NAME_SETS: Final = 1000
"""The most sets of parameter names, of all templates together, for which an email is rendered."""
_MAX_COMPARED_EMAILS: Final = 50_000
"""Roughly the most emails of one template whose parameter names are compared, which requires reading them."""
_TIMEOUT_SECONDS: Final = 5

# Each condition matches a partial index, so finished emails are not read.
_PENDING_SQL: Final = " UNION ALL ".join(
    f"""SELECT id, created_at, template, template_version, schema_version, locale, parameters
        FROM {MAIL.table} WHERE status = '{Status.PENDING}' AND {condition}"""
    for condition in (
        "published_at IS NULL AND hold_id IS NULL",
        "published_at IS NULL AND hold_id IS NOT NULL",
        "published_at IS NOT NULL",
    )
)
# An email with a template_version is rendered from that snapshot, which a deploy does not change.
_AFFECTED_SQL: Final = f"""SELECT * FROM ({_PENDING_SQL}) m
    WHERE template NOT IN {RESERVED_NAMES} AND template_version IS NULL
        AND (%(names)s::text[] IS NULL OR template = ANY (%(names)s::text[]))"""
# To avoid sorting a backlog, one pass divides the emails into buckets and keeps the oldest and newest of each. The
# array sorts by time and carries the id. The schema versions and locales then take turns to fill a template's sample.
_SAMPLE_SQL: Final = f"""
    WITH pending AS (
        SELECT *, ARRAY[timestamptz_send(created_at), uuid_send(id)] AS sort_key FROM ({_AFFECTED_SQL}) m
    ), buckets AS (
        SELECT template, schema_version, locale, min(sort_key) AS oldest, max(sort_key) AS newest
        FROM pending GROUP BY template, schema_version, locale, uuid_hash(id) & 63
    ), candidates AS (
        SELECT DISTINCT template, schema_version, locale, sort_key
        FROM buckets, LATERAL (VALUES (oldest), (newest)) ends (sort_key)
    ), turns AS (
        SELECT *, least(rank() OVER (variant ORDER BY sort_key), rank() OVER (variant ORDER BY sort_key DESC)) AS turn
        FROM candidates WINDOW variant AS (PARTITION BY template, schema_version, locale)
    ), sample AS (
        SELECT *, row_number() OVER (PARTITION BY template ORDER BY turn, sort_key) AS place FROM turns
    )
    SELECT encode(sort_key[2], 'hex')::uuid FROM sample
    WHERE place <= {SAMPLE_SIZE} ORDER BY place, template LIMIT {_MAX_EMAILS}"""
_COUNTS_SQL: Final = f"SELECT template, count(*) FROM ({_AFFECTED_SQL}) m GROUP BY template ORDER BY template"
# One email for each set of parameter names, including the encrypted ones, or NULL if the sample already has one. If a
# template has a step of 3, a third of its emails are compared. The templates take turns to fill the limit.
_NAME_SETS_SQL: Final = f"""
    WITH name_sets AS (
        SELECT template, min(id::text COLLATE "C") AS id, bool_or(id = ANY (%(sampled)s::uuid[])) AS is_sampled
        FROM ({_AFFECTED_SQL}) m
        WHERE mod(uuid_hash(id), coalesce((%(steps)s::jsonb ->> template)::int, 1)) = 0
        GROUP BY template, schema_version, locale,
            jsonb_path_query_array(parameters, '$.keyvalue().key', silent => true),
            jsonb_path_query_array(parameters, '$."{SECRETS}".keyvalue().key', silent => true)
    )
    SELECT CASE WHEN NOT is_sampled THEN id::uuid END FROM name_sets
    ORDER BY row_number() OVER (PARTITION BY template ORDER BY id), template LIMIT %(limit)s"""
_EMAIL_SQL: Final = f"""SELECT id, template, schema_version, locale, parameters, parameter_types, category
    FROM {MAIL.table} WHERE id = %s AND status = '{Status.PENDING}'"""


@dataclass(slots=True)
class PendingEmailReport:
    """The result of rendering the sample. No text contains the value of a parameter."""

    checked_count: int = 0
    failures: list[str] = field(default_factory=list)
    """One description for each template that has emails that would fail."""
    omissions: dict[str, str] = field(default_factory=dict)
    """Each reason why emails were not checked, and its remedy."""


def render_pending_emails(
    connection: Connection[Any], templates: Templates, keys: KeyRing | None, names: Sequence[str] | None = None
) -> PendingEmailReport:
    """Render a sample of each template's pending emails, without changing anything.

    The sample has the oldest and newest emails, and one for each set of parameter names.
    ``names`` limits the check to those templates. Database errors are reported instead of raised.
    """
    report = PendingEmailReport()
    checked: Counter[str] = Counter()
    errors: dict[str, list[str]] = {}
    try:
        for email in _iter_sample(connection, None if names is None else list(names), report):
            try:
                _render_email(email, templates, keys)
            except DeliveryError as error:
                if error.code == "parameter_key_missing":
                    reason = f"some pending emails were not checked, because their key is not in {SETTING}"
                    report.omissions[reason] = "Run outbox-mail doctor with the workers' keys"
                    continue
                description = f"{email['id']} ({error.code}): {error.message_without_requeue_hint}"
                errors.setdefault(email["template"], []).append(description)
            checked[email["template"]] += 1
    except psycopg.errors.InsufficientPrivilege:
        reason = "pending emails were not checked, because this database role cannot read their parameters"
        report.omissions[reason] = "Run outbox-mail doctor as a member of the outbox_worker role"
    except Exception as error:  # noqa: BLE001 - the check must not fail a deploy, and the text may quote a parameter
        reason = f"some pending emails were not checked ({type(error).__name__})"
        report.omissions[reason] = "If the database is busy or has a large backlog, run outbox-mail doctor later"
    report.checked_count = checked.total()
    for name, descriptions in sorted(errors.items()):
        sample = format_quantity(checked[name], "pending email")
        report.failures.append(f"{name}: {len(descriptions)} of {sample} sampled would fail, such as {descriptions[0]}")
    return report


def _iter_sample(
    connection: Connection[Any], names: list[str] | None, report: PendingEmailReport
) -> Iterator[dict[str, Any]]:
    """Yield the oldest and newest emails first, so that they are checked even if comparing the names times out."""
    sampled = [id_ for (id_,) in _run_query(connection, _SAMPLE_SQL, names=names)]
    if sampled:
        yield from _iter_emails(connection, sampled)
        yield from _iter_emails(connection, _find_other_name_sets(connection, names, sampled, report))


def _find_other_name_sets(
    connection: Connection[Any], names: list[str] | None, sampled: list[UUID], report: PendingEmailReport
) -> list[UUID]:
    """Return an email for each set of parameter names that ``sampled`` lacks. Note each bound that is reached."""
    advice = "Make sure that the templates accept every set of parameters that your application enqueues"
    steps = {}
    for template, count in _run_query(connection, _COUNTS_SQL, names=names):
        if count > _MAX_COMPARED_EMAILS:
            steps[template] = math.ceil(count / _MAX_COMPARED_EMAILS)
            share = f"about {count // steps[template]:,} of {count:,} pending emails"
            report.omissions[f"{template}: the parameter names of only {share} were compared"] = advice
    rows = _run_query(
        connection, _NAME_SETS_SQL, names=names, steps=json.dumps(steps), sampled=sampled, limit=_MAX_NAME_SETS + 1
    )
    if len(rows) > _MAX_NAME_SETS:
        reason = (
            f"some pending emails were not checked, because there are more than {_MAX_NAME_SETS:,} sets of "
            "parameter names"
        )
        report.omissions[reason] = advice
    return [id_ for (id_,) in rows[:_MAX_NAME_SETS] if id_ is not None]


def _run_query(connection: Connection[Any], query: str, **arguments: object) -> list[Any]:
    with connection.transaction():
        connection.execute(f"SET LOCAL statement_timeout = '{_TIMEOUT_SECONDS}s'")
        connection.execute("SET LOCAL jit = off")
        return connection.execute(query, arguments).fetchall()


def _iter_emails(connection: Connection[Any], ids: Sequence[UUID]) -> Iterator[dict[str, Any]]:
    """Yield the emails one at a time, because their parameters may be large. No transaction stays open meanwhile."""
    with connection.cursor(row_factory=dict_row) as cursor:
        for id_ in ids:
            yield from cursor.execute(_EMAIL_SQL, [id_]).fetchall()


def _render_email(email: Mapping[str, Any], templates: Templates, keys: KeyRing | None) -> None:
    """Decrypt, restore and render the parameters as ``MailChannel.prepare()`` does."""
    parameters = email["parameters"]
    if get_secret_names(parameters):
        parameters = decrypt_parameters(email["id"], parameters, keys)
    values = restore_parameters(parameters, decrypt_parameter_types(email["id"], email["parameter_types"], keys))
    templates.render(
        email["template"],
        values,
        locale=email["locale"],
        schema_version=email["schema_version"],
        unsubscribe_url=get_sample_link(email["category"]),
    )
