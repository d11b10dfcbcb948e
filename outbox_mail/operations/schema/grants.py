"""What each part of the outbox may do in PostgreSQL. The SQL of its roles and the reference come from this table."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

from outbox_mail.constants import TURN_SEQUENCE, VERSION_TABLE
from outbox_mail.errors import UsageError
from outbox_mail.events.outbox import EVENTS
from outbox_mail.mail.enqueue import EMAIL_MESSAGES
from outbox_mail.mail.outbox import MAIL
from outbox_mail.operations.schema.search_path import identifier
from outbox_mail.outbox.db.locks import AdvisoryLock

PREFIX: Final = "outbox_"
_LONGEST_PREFIX: Final = 40


class Right(NamedTuple):
    """Some privileges on each of these tables; on some columns alone, if there are any."""

    privileges: str
    tables: tuple[str, ...]
    columns: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Part:
    """Who has a role of its own."""

    does: str
    never: str
    """What it can't do, though another part can."""
    rights: tuple[Right, ...]
    commands: tuple[str, ...] = ()
    """Those that need its login. The others are for the console's."""


_READ: Final = "SELECT"
_ADD: Final = "SELECT, INSERT"
_KEEP: Final = "SELECT, INSERT, UPDATE"
_ALL: Final = "SELECT, INSERT, UPDATE, DELETE"

_MESSAGES: Final = (MAIL.table, EVENTS.table)
_ARCHIVES: Final = (MAIL.archive, EVENTS.archive)
_ATTEMPTS: Final = (MAIL.attempts, EVENTS.attempts)
_HOLDS: Final = (MAIL.holds, EVENTS.holds)
_ROUTES: Final = ("outbox_event_routes",)
_SEARCH: Final = ("email_search", "email_search_progress")
_STORED: Final = ("email_template_versions", "email_template_files", "email_template_activations")
_SENT: Final = ("email_sent_templates", "email_sent_template_files")

# The columns of both channels that say how a message stands.
_STANDING: Final = (
    "id",
    "status",
    "priority",
    "created_at",
    "send_at",
    "due_at",
    "expires_at",
    "published_at",
    "locked_at",
    "sent_at",
    "failed_at",
    "claims",
    "reap_count",
    "attempt_count",
    "at_most_once",
    "error_code",
    "hold_id",
    "ordering_key",
    "ordering_seq",
    "tags",
    "staging",
    "trace_context",
    "provider",
    "bound_until",
    "failure_history",
    "refund_claim",
)
_OF_MAIL: Final = ("template", "template_version")
_OF_DELIVERIES: Final = ("event_id", "destination", "type", "entity_type", "entity_id", "blocks")
# Who gets it, and what was said about that. Not what the mail says.
_RECIPIENTS: Final = (
    "to",
    "cc",
    "bcc",
    "sender",
    "reply_to",
    "locale",
    "schema_version",
    "entity_type",
    "entity_id",
    "idempotency_key",
    "error_message",
    "provider_message_id",
    "outcomes",
)
_ANSWERS: Final = ("idempotency_key", "error_message", "provider_message_id", "outcomes")
_EMITTED: Final = (
    "id",
    "type",
    "version",
    "entity_type",
    "entity_id",
    "seq",
    "priority",
    "occurred_at",
    "idempotency_key",
    "trace_context",
)
_EVENT: Final = (*_EMITTED, "position", "created_at", "routed_at")

# What the way of a message changes.
_MOVED: Final = (
    "status",
    "due_at",
    "expires_at",
    "published_at",
    "locked_at",
    "sent_at",
    "failed_at",
    "claims",
    "reap_count",
    "attempt_count",
    "at_most_once",
    "error_code",
    "error_message",
    "hold_id",
    "staging",
    "provider",
    "bound_until",
    "failure_history",
    "refund_claim",
    "provider_message_id",
    "outcomes",
)
# As much of it as the relay does: it publishes, parks, and ends what has expired.
_HINTED: Final = (
    "status",
    "published_at",
    "locked_at",
    "sent_at",
    "failed_at",
    "error_code",
    "error_message",
    "hold_id",
)
_MOVES: Final = (
    Right("UPDATE", (MAIL.table,), (*_MOVED, "template_version")),
    Right("UPDATE", (EVENTS.table,), (*_MOVED, "blocks")),
)

_PRODUCER: Final = (
    Right("INSERT", (MAIL.table,), (*EMAIL_MESSAGES.types, "due_at", "ordering_seq")),
    # By these a request is known whose idempotency key comes back.
    Right(_READ, (MAIL.table,), ("id", "idempotency_key", "template", "to", "cc", "bcc")),
    Right("INSERT", ("outbox_events",), (*_EMITTED, "data")),
    Right(_READ, ("outbox_events",), ("id", "idempotency_key", "type", "entity_type", "entity_id")),
    Right(_KEEP, ("outbox_event_entities",)),
    Right(_READ, ("outbox_relay_state",)),
    Right("USAGE", (f"SEQUENCE {TURN_SEQUENCE}",)),
    Right(_ALL, ("outbox_inbox",)),
)

_RELAY: Final = (
    Right(_READ, (MAIL.table,), (*_STANDING, *_OF_MAIL)),
    Right(_READ, (EVENTS.table,), (*_STANDING, *_OF_DELIVERIES)),
    Right("UPDATE", _MESSAGES, _HINTED),
    Right("INSERT", (EVENTS.table,), (*_STANDING, *_OF_DELIVERIES)),
    Right(_READ, ("outbox_events",), _EVENT),
    Right("UPDATE", ("outbox_events",), ("routed_at",)),
    Right(_ALL, (*_HOLDS, "outbox_processes")),
    Right(_KEEP, ("outbox_relay_state", "outbox_journal")),
    Right(_READ, ("outbox_minutes", VERSION_TABLE)),
    Right(_ADD, _ROUTES),
    Right("UPDATE", _ROUTES, ("retired_at", "backfill_cursor")),
)

_WORKER: Final = (
    Right("SELECT, DELETE", (*_MESSAGES, "outbox_events")),
    *_MOVES,
    # Secret ones leave the row when its mail is SENT.
    Right("UPDATE", (MAIL.table,), ("parameters",)),
    Right("UPDATE", ("outbox_events",), ("routed_at",)),
    Right(_ADD, (*_ATTEMPTS, *_ROUTES)),
    Right("UPDATE", _ROUTES, ("retired_at",)),
    Right(_KEEP, (*_ARCHIVES, "outbox_journal")),
    # Of templates that say how long their messages are kept.
    Right("DELETE", (MAIL.archive,)),
    Right(
        _ALL,
        (
            *_HOLDS,
            "outbox_processes",
            "outbox_minutes",
            "outbox_provider_records",
            *_SEARCH,
            "email_files_to_remove",
            *_SENT,
            "email_template_retention",
        ),
    ),
    Right(_READ, (*_STORED, "outbox_relay_state", VERSION_TABLE)),
)

_SUPPORT: Final = (
    Right(_READ, (MAIL.table,), (*_STANDING, *_OF_MAIL, *_RECIPIENTS)),
    Right(_READ, (MAIL.archive,), (*_STANDING, *_OF_MAIL, *_RECIPIENTS, "archived_at")),
    Right(_READ, (EVENTS.table,), (*_STANDING, *_OF_DELIVERIES, *_ANSWERS)),
    Right(_READ, (EVENTS.archive,), (*_STANDING, *_OF_DELIVERIES, *_ANSWERS, "archived_at")),
    Right(_READ, ("outbox_events",), _EVENT),
    Right(
        _READ,
        (*_ATTEMPTS, *_HOLDS, *_SEARCH, "outbox_journal", "outbox_minutes", "outbox_processes", "outbox_relay_state"),
    ),
    Right(_READ, (*_ROUTES, VERSION_TABLE)),
)

_CONSOLE: Final = (
    Right("SELECT, DELETE", (*_MESSAGES, *_ATTEMPTS, *_ARCHIVES, *_SEARCH)),
    *_MOVES,
    Right("INSERT", (EVENTS.table,), (*_STANDING, *_OF_DELIVERIES, "error_message")),
    Right("UPDATE", (EVENTS.archive,), ("error_message", "outcomes")),
    Right(_READ, ("outbox_events",)),
    Right("UPDATE", ("outbox_events",), ("data", "trace_context", "routed_at")),
    Right("UPDATE", ("email_search_progress",)),
    Right(_ALL, _HOLDS),
    Right(_READ, _ROUTES),
    Right("UPDATE", _ROUTES, ("retired_at",)),
    Right(_KEEP, ("outbox_journal", "email_files_to_remove")),
    Right(_READ, (*_STORED, *_SENT, "outbox_minutes", "outbox_processes", "outbox_relay_state", VERSION_TABLE)),
    Right("INSERT", ("email_template_activations",)),
)

PARTS: Final[Mapping[str, Part]] = {
    "producer": Part(
        "Your applications: `enqueue`, `emit`, and the inbox of events that they receive",
        "reads no parameters and no data of events, and changes no message",
        _PRODUCER,
        ("send-test",),
    ),
    "api": Part(
        "`outbox-mail api`, which also tells how messages stand",
        "reads no parameters and no data of events, and changes no message",
        (*_PRODUCER, *_SUPPORT, Right(_READ, _STORED)),
        ("api",),
    ),
    "relay": Part(
        "`outbox-mail relay`", "reads no addresses, no parameters and no data of events", _RELAY, ("relay", "run")
    ),
    "worker": Part(
        "`outbox-mail worker`, which also does the jobs that beat plans",
        "writes no message, and changes neither its addresses nor its template",
        _WORKER,
        ("worker", "doctor", "encrypt", "run"),
    ),
    "beat": Part("`outbox-mail beat`", "reads no message", (Right(_ALL, ("outbox_processes",)),), ("beat", "run")),
    "console": Part(
        "`outbox-mail console`, and people who act by commands",
        "writes no mail, changes neither its addresses nor its parameters, and stores no template",
        _CONSOLE,
    ),
    "support": Part(
        "People who look for messages by commands such as `list` and `show`",
        "reads no parameters and no data of events, and changes nothing",
        _SUPPORT,
    ),
    "author": Part(
        "People who store templates in the database",
        "reads no message, and changes no version that is there",
        (Right(_ADD, (*_STORED, "outbox_journal")),),
        ("templates",),
    ),
}
"""By the name of its role, without the prefix."""


def roles_for(command: str) -> str:
    """Of which roles the login of a command must be a member, by their usual names."""
    names = [name for name, part in PARTS.items() if command in part.commands] or ["console"]
    return " and ".join(f"{PREFIX}{name}" for name in names)


def roles_sql(schema: str = "", *, prefix: str | None = None) -> str:
    """The SQL that makes the roles and gives each its rights, and no others on the outbox's tables.

    It may run again at any time. Needs no database. Raises ``UsageError`` for a prefix that PostgreSQL would not take
    as it is.
    """
    prefix = PREFIX if prefix is None else prefix
    if not re.fullmatch(rf"[a-z_][a-z0-9_]{{0,{_LONGEST_PREFIX - 1}}}", prefix) or prefix.startswith("pg_"):
        raise UsageError("prefix", f"{prefix[:50]!r} can't begin a role's name", "Write small letters, digits and _")
    return "\n\n".join(_statements(schema, prefix)) + "\n"


def _statements(schema: str, prefix: str) -> Iterator[str]:
    roles = [f"{prefix}{name}" for name in PARTS]
    everybody = ", ".join(roles)
    objects = sorted({table for part in PARTS.values() for right in part.rights for table in right.tables})
    yield _HEAD.format(prefix=prefix)
    yield "BEGIN;"
    if schema:
        yield f"SET LOCAL search_path = {identifier(schema)};"
    yield _CREATE.format(lock=AdvisoryLock.ROLES, roles=", ".join(f"'{role}'" for role in roles))
    tables = ", ".join(name for name in objects if " " not in name)
    yield _wrapped(f"REVOKE ALL ON {tables} FROM {everybody};")
    yield _wrapped(f"REVOKE ALL ON SEQUENCE {TURN_SEQUENCE} FROM {everybody};")
    for name, part in PARTS.items():
        grants = (_grant(right, f"{prefix}{name}") for right in part.rights)
        yield "\n".join([f"-- {prefix}{name} {part.never}.", *grants])
    yield "COMMIT;"


def _grant(right: Right, role: str) -> str:
    columns = ", ".join(f'"{name}"' if name == "to" else name for name in dict.fromkeys(right.columns))
    what = f"{right.privileges} ({columns})" if columns else right.privileges
    return _wrapped(f"GRANT {what} ON {', '.join(right.tables)} TO {role};")


def _wrapped(statement: str) -> str:
    return textwrap.fill(statement, 120, subsequent_indent="    ", break_long_words=False, break_on_hyphens=False)


_HEAD: Final = """\
-- Roles for the parts of outbox-mail, each with the rights that its work needs. Run this as the owner of the tables,
-- who must be allowed to create roles when it runs for the first time. Run it again after each upgrade.
--
-- Nobody can log in as these roles. Give each program a login of its own, which is a member:
--     CREATE ROLE shop LOGIN PASSWORD '…' IN ROLE {prefix}producer;
--     GRANT {prefix}producer TO shop;    -- if it is there already"""

_CREATE: Final = """\
DO $$
DECLARE
    part text;
    place oid := (SELECT relnamespace FROM pg_class WHERE oid = 'email_messages'::regclass);
BEGIN
    PERFORM pg_advisory_xact_lock({lock});
    FOREACH part IN ARRAY ARRAY[
        {roles}
    ] LOOP
        IF NOT EXISTS (SELECT FROM pg_roles WHERE rolname = part) THEN
            EXECUTE format('CREATE ROLE %I NOLOGIN', part);
        END IF;
        IF NOT has_schema_privilege(part, place, 'USAGE') THEN
            EXECUTE format('GRANT USAGE ON SCHEMA %s TO %I', place::regnamespace, part);
        END IF;
    END LOOP;
END $$;"""
