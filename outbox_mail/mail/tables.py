"""The tables of the mail outbox, as SQLAlchemy metadata.

``outbox_mail.alembic`` lets a producer's own Alembic make them.
"""

from __future__ import annotations

from typing import Any, Final

from sqlalchemy import (
    BigInteger,
    CheckConstraint,
    Column,
    DateTime,
    ForeignKeyConstraint,
    Identity,
    Index,
    Integer,
    LargeBinary,
    MetaData,
    SmallInteger,
    Table,
    Text,
    Uuid,
    func,
    text,
)
from sqlalchemy.dialects.postgresql import ARRAY, JSONB, TSVECTOR

from outbox_mail.outbox.columns import (
    archive_table,
    attempts_table,
    holds_table,
    journal_table,
    minutes_table,
    outbox_table,
    processes_table,
    provider_records_table,
    relay_state_table,
    stored_with,
    turns_table,
)

metadata: Final = MetaData()

_EMPTY_ARRAY: Final = text("'{}'::text[]")


def _addresses(name: str, comment: str) -> Column[Any]:
    return Column(name, ARRAY(Text), nullable=False, server_default=_EMPTY_ARRAY, comment=comment)


def _mail_columns() -> list[Column[Any]]:
    return [
        _addresses("to", "mailboxes as they were at enqueue: name <local@domain>"),
        _addresses("cc", "likewise"),
        _addresses("bcc", "likewise; in the envelope only"),
        Column("template", Text, nullable=False),
        Column("parameters", JSONB, nullable=False, server_default=text("'{}'::jsonb")),
        Column("schema_version", SmallInteger, nullable=False, server_default="1", comment="of the parameters"),
        Column("attachments", JSONB, nullable=False, server_default=text("'[]'::jsonb"), comment="references"),
        Column("locale", Text),
        Column("sender", Text),
        _addresses("reply_to", "mailboxes"),
        Column("headers", JSONB),
        Column("template_version", Uuid, comment="what it was made of when it was SENT; NULL: nobody wrote it down"),
    ]


_TABLE: Final = "email_messages"

email_messages: Final = outbox_table(
    _TABLE,
    metadata,
    *_mail_columns(),
    CheckConstraint('cardinality("to") + cardinality(cc) + cardinality(bcc) > 0', name=f"{_TABLE}_recipients_check"),
    CheckConstraint("template <> '' AND char_length(template) <= 200", name=f"{_TABLE}_template_check"),
    CheckConstraint("jsonb_typeof(parameters) = 'object'", name=f"{_TABLE}_parameters_check"),
    CheckConstraint("jsonb_typeof(attachments) = 'array'", name=f"{_TABLE}_attachments_check"),
    # The newest first, for people and for upkeep, which finds by it what ``email_search`` lacks.
    Index(f"{_TABLE}_created", "created_at", "id"),
    Index(f"{_TABLE}_errors", "error_code", "created_at", postgresql_where=text("error_code IS NOT NULL")),
    # Who else uses this file? Asked by retention; only rows with attachments pay for it.
    Index(
        f"{_TABLE}_attachments",
        "attachments",
        postgresql_using="gin",
        postgresql_ops={"attachments": "jsonb_path_ops"},
        postgresql_where=text("attachments <> '[]'::jsonb"),
    ),
)

email_attempts: Final = attempts_table("email_attempts", _TABLE, metadata)

email_messages_archive: Final = archive_table("email_messages_archive", email_messages, metadata)
outbox_holds: Final = holds_table("outbox_holds", metadata, "template", "recipient_domain")
outbox_journal: Final = journal_table(metadata)
outbox_provider_records: Final = provider_records_table(metadata)
outbox_minutes: Final = minutes_table(metadata)
outbox_processes: Final = processes_table(metadata)
outbox_relay_state: Final = relay_state_table(metadata)
outbox_turns: Final = turns_table(metadata)

email_search: Final = Table(
    "email_search",
    metadata,
    Column("message_id", Uuid, primary_key=True, autoincrement=False),
    Column("created_at", DateTime(timezone=True), nullable=False, comment="the message was"),
    Column("words", TSVECTOR, nullable=False, comment="addresses, their parts and domains, names, the template"),
    Column("sent_at", DateTime(timezone=True), comment="the message was; NULL: not before upkeep added it here"),
    # A short list of what is not sorted in yet: it takes a third less to add a message, and less to search.
    Index("email_search_words", "words", postgresql_using="gin", postgresql_with={"gin_pending_list_limit": "1024"}),
    **stored_with(autovacuum_vacuum_scale_factor="0.02", autovacuum_analyze_scale_factor="0.02"),
)
"""What messages are found by, the archived ones, too. Upkeep adds them: an index on the messages themselves would cost
producers and senders several times as much. No foreign key: its lock would make others skip the row."""

email_search_progress: Final = Table(
    "email_search_progress",
    metadata,
    Column("id", SmallInteger, primary_key=True, server_default="1"),
    Column("newest_until", DateTime(timezone=True), comment="messages that were made until then are in"),
    Column("passed_id", Uuid, comment="up to which message a pass through all has come; NULL: there is none"),
    Column("complete_at", DateTime(timezone=True), comment="when the last such pass ended; NULL: none has"),
    CheckConstraint("id = 1", name="email_search_progress_one_row_check"),
)
"""One row: how far upkeep has filled ``email_search``."""

email_files_to_remove: Final = Table(
    "email_files_to_remove",
    metadata,
    Column("storage_ref", Text, primary_key=True),
    Column("recorded_at", DateTime(timezone=True), nullable=False, server_default=func.now()),
    Column("error_code", Text, comment="why the file was left alone when its turn came"),
)
"""Owned attachment files whose last row may be gone: recorded with the row's deletion, removed after its commit."""

email_template_versions: Final = Table(
    "email_template_versions",
    metadata,
    Column("name", Text, primary_key=True, comment="of a template, or of a folder of layouts"),
    Column("version", Integer, primary_key=True, autoincrement=False),
    Column("content_hash", Text, nullable=False, comment="SHA-256 over paths and contents"),
    Column("created_at", DateTime(timezone=True), nullable=False, server_default=func.now()),
    Column("created_by", Text, nullable=False),
    Column("reason", Text, nullable=False),
    CheckConstraint("version > 0", name="email_template_versions_version_check"),
)
"""Templates in the database; a version never changes."""

email_template_files: Final = Table(
    "email_template_files",
    metadata,
    Column("name", Text, primary_key=True),
    Column("version", Integer, primary_key=True, autoincrement=False),
    Column("path", Text, primary_key=True, comment="below the template's folder"),
    Column("content", LargeBinary, nullable=False),
    ForeignKeyConstraint(["name", "version"], ["email_template_versions.name", "email_template_versions.version"]),
)

email_template_activations: Final = Table(
    "email_template_activations",
    metadata,
    Column("id", BigInteger, Identity(always=True), primary_key=True),
    Column("name", Text, nullable=False),
    Column("version", Integer, nullable=False),
    Column("activated_at", DateTime(timezone=True), nullable=False, server_default=func.now()),
    Column("activated_by", Text, nullable=False),
    Column("reason", Text, nullable=False),
    ForeignKeyConstraint(["name", "version"], ["email_template_versions.name", "email_template_versions.version"]),
    Index("email_template_activations_name", "name", "id"),
)
"""Which version is active: of each name the newest row. Rows are only added."""

email_sent_templates: Final = Table(
    "email_sent_templates",
    metadata,
    Column("version", Uuid, primary_key=True, comment="from a hash of all that follows but used_at"),
    Column("template", Text, nullable=False),
    Column("default_locale", Text, nullable=False),
    Column("made_by", Text, nullable=False, comment="the programs that rendered it, with their versions"),
    Column("files", JSONB, nullable=False, comment="{path: content_hash}"),
    Column("used_at", DateTime(timezone=True), nullable=False, server_default=func.now()),
)
"""What mails were made of, wherever their templates stand. ``used_at`` is renewed while workers send with it."""

email_template_retention: Final = Table(
    "email_template_retention",
    metadata,
    Column("template", Text, primary_key=True),
    Column("place", Text, primary_key=True, comment="SENT, FAILED or archive"),
    Column("passed_at", DateTime(timezone=True), nullable=False, comment="what is older was looked through"),
    Column("passed_id", Uuid, comment="of the archive, which is in no order of time: up to which message"),
)
"""How far retention has come with the templates whose messages go earlier than others."""

email_sent_template_files: Final = Table(
    "email_sent_template_files",
    metadata,
    Column("content_hash", Text, primary_key=True, comment="SHA-256"),
    Column("content", LargeBinary, nullable=False),
    Column("used_at", DateTime(timezone=True), nullable=False, server_default=func.now()),
)
"""Their files, each once, however many versions have it."""
