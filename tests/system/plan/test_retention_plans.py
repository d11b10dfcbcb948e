"""Retention reads only the rows it removes, with fresh or stale statistics."""

from collections.abc import Iterator
from typing import Any

import psycopg
import pytest

from outbox_mail.mail.attachments import cleanup
from outbox_mail.mail.outbox import MAIL
from outbox_mail.mail.retention import _REMOVE
from outbox_mail.mail.secrets import bulk_update
from outbox_mail.outbox import retention
from outbox_mail.outbox.status import REMOVABLE_STATUSES, STATUS_TIMESTAMPS, Status

Connection = psycopg.Connection[Any]

BATCH = 100


def nodes(plan: dict[str, Any]) -> Iterator[dict[str, Any]]:
    yield plan
    for child in plan.get("Plans", ()):
        yield from nodes(child)


def explain_analyze(connection: Connection, sql: str, parameters: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the executed plan's nodes with their row counts, and assert that none scans the whole table."""
    row = connection.execute(f"EXPLAIN (ANALYZE, FORMAT JSON) {sql}".encode(), parameters).fetchone()
    assert row is not None
    found = list(nodes(row[0][0]["Plan"]))
    assert not [node for node in found if node["Node Type"] == "Seq Scan" and node["Relation Name"] == MAIL.table]
    return found


@pytest.fixture
def db_with_files(populated_db: Connection) -> Connection:
    """A database in which one row in sixteen has its own attachment, and as many share one image."""
    populated_db.execute(
        """UPDATE email_messages SET attachments = jsonb_build_array(jsonb_build_object(
            'storage_ref', 'file:///s/' || CASE right(id::text, 1) WHEN '1' THEN 'logo' ELSE id::text END,
            'owned', true))
        WHERE right(id::text, 1) IN ('0', '1')"""
    )
    return populated_db


@pytest.mark.parametrize("archive", [False, True])
@pytest.mark.parametrize("status", sorted(REMOVABLE_STATUSES))
def test_batch_reads_as_many_rows_as_it_removes(db_with_files: Connection, status: Status, archive: bool) -> None:
    parameters = {"after": "-infinity", "older_than_seconds": 60, "limit": BATCH}
    archived = retention._list_archive_columns(db_with_files, MAIL) if archive else None
    sql = retention._build_delete_batch_sql(MAIL, status, archived, cleanup.RECORD_WITH_ROWS)

    found = explain_analyze(db_with_files, sql, parameters)

    scans = [node for node in found if node.get("Relation Name") == MAIL.table and "Scan" in node["Node Type"]]
    indexes = {
        node["Index Name"] for node in found if "Index Name" in node and node["Index Name"].startswith(MAIL.table)
    }
    assert f"{MAIL.table}_{STATUS_TIMESTAMPS[status].removesuffix('_at')}" in indexes
    assert indexes <= {f"{MAIL.table}_{name}" for name in ("sent", "failed", "pkey", "archive_pkey", "idempotency_key")}
    assert [node["Actual Rows"] for node in scans if node["Alias"] != "c"] == [BATCH, BATCH]
    copies = [node for node in scans if node["Alias"] == "c"]
    assert [node["Actual Loops"] for node in copies] == ([BATCH] if status is Status.FAILED else [])
    assert all("resend:" in node["Index Cond"] for node in copies)
    assert sum(node.get("Rows Removed by Filter", 0) for node in found) == 0


@pytest.mark.parametrize("status", sorted(REMOVABLE_STATUSES))
def test_per_template_retention_reads_one_batch(db_with_files: Connection, status: Status) -> None:
    template = db_with_files.execute("SELECT max(template) FROM email_messages").fetchone()
    parameters = {"after": "-infinity", "older_than_seconds": 60, "limit": BATCH, "templates": list(template or ())}

    found = explain_analyze(db_with_files, _REMOVE[status], parameters)

    scans = [node for node in found if node.get("Relation Name") == MAIL.table and "Scan" in node["Node Type"]]
    assert {node["Index Name"] for node in scans if "Index Name" in node} <= {
        f"{MAIL.table}_{STATUS_TIMESTAMPS[status].removesuffix('_at')}",
        f"{MAIL.table}_pkey",
    }
    # One extra row is read to check for a tie with the last timestamp.
    assert max(node["Actual Rows"] for node in scans) <= BATCH + 1


@pytest.mark.parametrize("include_expired", [False, True])
def test_secret_scan_is_paginated(db_with_files: Connection, include_expired: bool) -> None:
    # Match the service's session settings.
    db_with_files.execute("SET enable_seqscan = off")
    parameters = {"after": "-infinity", "older_than_seconds": 60, "templates": ["T"], "ttl_seconds": [None]}

    found = explain_analyze(
        db_with_files,
        bulk_update._build_removable_secrets_sql(Status.FAILED, include_expired=include_expired),
        parameters,
    )

    assert {node["Index Name"] for node in found if "Index Name" in node} == {f"{MAIL.table}_failed"}


def test_file_reference_lookup_uses_index(db_with_files: Connection) -> None:
    # Match the service's session settings.
    db_with_files.execute("SET enable_seqscan = off")
    for ref in ("file:///s/logo", "file:///s/gone"):
        found = explain_analyze(db_with_files, f"SELECT {cleanup._IS_REFERENCED_SQL % '%(ref)s::text'}", {"ref": ref})

        assert {node["Index Name"] for node in found if "Index Name" in node} == {f"{MAIL.table}_attachments"}


def test_file_sweep_uses_index(db_with_files: Connection) -> None:
    refs = [f"file:///s/gone/{number}" for number in range(500)]

    found = explain_analyze(db_with_files, cleanup.RECORD_ORPHANS_SQL, {"refs": refs, "limit": 1000})

    scans = [node for node in found if "Scan" in node["Node Type"] and node.get("Index Name")]
    assert {node["Index Name"] for node in scans} == {f"{MAIL.table}_attachments"}
    assert db_with_files.execute("SELECT count(*) FROM email_files_to_remove").fetchone() == (500,)
