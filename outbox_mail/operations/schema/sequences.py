"""The database sequences of the outbox."""

from collections.abc import Mapping
from typing import Final

from outbox_mail.constants import ORDERING_SEQUENCE

SEQUENCE_COLUMNS: Final[Mapping[str, tuple[str, str]]] = {
    ORDERING_SEQUENCE: ("email_messages", "ordering_seq"),
    "email_attempts_id_seq": ("email_attempts", "id"),
    "email_template_activations_id_seq": ("email_template_activations", "id"),
    "outbox_event_attempts_id_seq": ("outbox_event_attempts", "id"),
    "outbox_event_holds_id_seq": ("outbox_event_holds", "id"),
    "outbox_event_routes_id_seq": ("outbox_event_routes", "id"),
    "outbox_events_position_seq": ("outbox_events", "position"),
    "outbox_holds_id_seq": ("outbox_holds", "id"),
    "outbox_journal_id_seq": ("outbox_journal", "id"),
    "outbox_sync_changes_id_seq": ("outbox_sync_changes", "id"),
}
"""The table and column that store the values of each sequence."""
