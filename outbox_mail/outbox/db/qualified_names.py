"""Adds the outbox's schema to the names in our SQL, so that no connection needs it on its ``search_path``.

Statements are written without a schema. They pass through ``add_schema()`` on their way to the driver, whether the
connection is the application's (``write/drivers.py``) or our own (``qualifying_cursor.py``). Setting the search path
instead would change the application's session, and would not survive a transaction pooler.

With the schema ``mail``, these forms are rewritten:

    FROM email_messages                         FROM "mail".email_messages
    nextval('outbox_turns_seq_seq')             nextval('"mail".outbox_turns_seq_seq')
    'email_feedback'::regclass                  '"mail".email_feedback'::regclass
    to_regclass(%s)                             to_regclass('"mail".' || %s)
    %s::regclass                                ('"mail".' || %s)::regclass

Other strings are data, and stay as they are. So does a name that follows a dot, which makes a second pass harmless.
"""

import re
from functools import lru_cache
from typing import Final

from outbox_mail.config.database_schema import quote_schema

OBJECT_NAMES: Final = frozenset(
    {
        # Tables
        "email_attempts",
        "email_feedback",
        "email_files_to_remove",
        "email_messages",
        "email_messages_archive",
        "email_outbox_files",
        "email_search",
        "email_search_progress",
        "email_sent_template_files",
        "email_sent_templates",
        "email_subscriptions",
        "email_suppressions",
        "email_template_activations",
        "email_template_files",
        "email_template_retention",
        "email_template_versions",
        "outbox_alembic_version",
        "outbox_event_attempts",
        "outbox_event_deliveries",
        "outbox_event_deliveries_archive",
        "outbox_event_entities",
        "outbox_event_holds",
        "outbox_event_remote_ids",
        "outbox_event_routes",
        "outbox_events",
        "outbox_holds",
        "outbox_inbox",
        "outbox_journal",
        "outbox_minutes",
        "outbox_oauth_tokens",
        "outbox_processes",
        "outbox_provider_records",
        "outbox_relay_state",
        "outbox_sync_changes",
        "outbox_turns",
        # Sequences
        "email_attempts_id_seq",
        "email_template_activations_id_seq",
        "outbox_event_attempts_id_seq",
        "outbox_event_holds_id_seq",
        "outbox_event_routes_id_seq",
        "outbox_events_position_seq",
        "outbox_holds_id_seq",
        "outbox_journal_id_seq",
        "outbox_sync_changes_id_seq",
        "outbox_turns_seq_seq",
        # Functions
        "outbox_account_errors",
        "outbox_cancel_emails",
        "outbox_cancel_emails_v2",
        "outbox_cancel_emails_v3",
        "outbox_change_remote_ids",
        "outbox_emails_without_secrets",
        "outbox_event_error_details",
        "outbox_journal_guard",
        "outbox_refuse_plain_id",
        "outbox_sync_capture",
        "outbox_sync_notes",
    }
)
"""The objects in the outbox's schema. They are listed here because producers do not import the table definitions."""

_PLACEHOLDER: Final = r"%(?:\(\w+\))?s"
_LOOKUP_FUNCTION: Final = r"\b(?:to_regclass|to_regprocedure|nextval|has_(?:table|column|any_column)_privilege)\("
# An alternative has at most one group, which captures the name that needs the schema.
_TOKEN: Final = rf"""(?x)
    {_LOOKUP_FUNCTION} ' (?P<quoted_argument>\w+) [^']* '
    | \bto_regclass\( (?P<computed_argument>{_PLACEHOLDER}|[\w.]+) \)
    | ' (?P<quoted_cast>\w+) '::regclass
    | (?P<computed_cast>{_PLACEHOLDER}) ::regclass
    # Strings, comments, placeholders, aliases and the targets of FOR UPDATE OF are skipped.
    | '[^']*' | --.* | {_PLACEHOLDER} | \b(?:AS|OF)\s+\w+
    | (?<![\w."]) (?P<identifier>"\w+"|\w++) (?![."])
"""


def add_schema(sql: str, schema: str) -> str:
    """Return the statement with ``schema`` before each of our names, or unchanged if ``schema`` is empty."""
    return _rewrite_names(sql, schema) if schema else sql


@lru_cache(maxsize=1024)
def _rewrite_names(sql: str, schema: str) -> str:
    prefix = f"{quote_schema(schema)}."

    def rewrite(token: re.Match[str]) -> str:
        kind = token.lastgroup
        if kind is None:
            return token[0]
        name = token[kind]
        if kind == "computed_argument":
            name = f"'{prefix}' || {name}"
        elif kind == "computed_cast":
            name = f"('{prefix}' || {name})"
        elif name.strip('"') in OBJECT_NAMES:
            name = prefix + name
        return sql[token.start() : token.start(kind)] + name + sql[token.end(kind) : token.end()]

    return re.sub(_TOKEN, rewrite, sql)
