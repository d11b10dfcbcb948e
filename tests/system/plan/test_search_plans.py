"""The search box and the entity page use indexes, with fresh or stale statistics."""

from uuid import uuid4

from outbox_mail.mail.search.indexer import update_search_index
from outbox_mail.operations.messages.entities import read_entity_timeline
from outbox_mail.operations.messages.lookup import find_matches
from tests.support.emails import Connection, insert_email
from tests.support.query_plans import PlanRecorder, plan_recorder

__all__ = ["plan_recorder"]


def test_lookups_read_their_indexes(populated_db: Connection, plan_recorder: PlanRecorder) -> None:
    id_ = insert_email(populated_db, template="T", entity_type="invoice", entity_id="42")
    update_search_index(populated_db)
    plan_recorder.scans.clear()

    assert find_matches(populated_db, str(uuid4())) == []
    assert [match.id for match in find_matches(populated_db, "invoice:42")] == [id_]
    assert len(read_entity_timeline(populated_db, id_).entries) == 1

    used = {index for _, _, index in plan_recorder.scans if index.startswith(("email_messages_", "email_search_"))}
    names = ("pkey", "archive_pkey", "idempotency_key", "entity", "sent", "created", "account")
    expected = {"email_search_words", "email_search_pkey", *(f"email_messages_{name}" for name in names)}
    assert used - {"email_search_progress_pkey"} == expected
