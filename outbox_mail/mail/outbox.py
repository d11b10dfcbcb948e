"""Describe the email tables and columns to the generic outbox delivery code."""

from __future__ import annotations

from typing import Final

from outbox_mail.outbox.records import Outbox

MAIL: Final = Outbox(
    name="mail",
    table="email_messages",
    attempts="email_attempts",
    archive="email_messages_archive",
    holds="outbox_holds",
    kind="template",
    claimed=(
        "to",
        "cc",
        "bcc",
        "parameters",
        "schema_version",
        "attachments",
        "created_at",
        "send_at",
        "locale",
        "sender",
        "reply_to",
        "headers",
    ),
    template_snapshot_column="template_version",
    content="parameters",
    has_multiple_recipients=True,
    table_prefixes=("email_", "outbox_holds"),
)
