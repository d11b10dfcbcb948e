"""Any number of emails that the application cancelled count as no failure, and hide none."""

from base64 import b64encode
from datetime import timedelta
from pathlib import Path
from typing import Any
from uuid import UUID

import psycopg
import pytest

from outbox_mail import Attachment, cancel, enqueue
from outbox_mail.console.overview import _read_overview_state
from outbox_mail.constants import APPLICATION_CANCEL_CODE
from outbox_mail.mail.attachments.stores import AttachmentStores
from outbox_mail.mail.outbox import MAIL
from outbox_mail.mail.retention import apply_email_retention
from outbox_mail.mail.search.indexer import update_search_index
from outbox_mail.mail.secrets.bulk_update import remove_old_secrets
from outbox_mail.mail.templates.manifest import PRERENDERED_MANIFEST
from outbox_mail.mail.templates.names import PRERENDERED
from outbox_mail.operations.doctor.failures import check_failures
from outbox_mail.operations.doctor.finding import Severity
from outbox_mail.operations.filters import MessageFilter
from outbox_mail.operations.holds.attribute_values import ERROR_CODE, list_recent_attribute_values
from outbox_mail.operations.messages import search
from outbox_mail.operations.messages.actions import REQUEUE, find_eligible_messages
from outbox_mail.operations.messages.queries import list_messages
from outbox_mail.operations.messages.subjects import SubjectRenderer
from outbox_mail.operations.status import overview
from outbox_mail.outbox.signals import Signals
from outbox_mail.outbox.stats import queue_counts
from outbox_mail.outbox.stats.failures import count_recent_failures
from outbox_mail.outbox.stats.queue_counts import RowCount, count_by_state
from outbox_mail.outbox.status import Status
from outbox_mail.settings import load_settings
from outbox_mail.telemetry.gauge_queries import read_gauges
from tests.support.commands import InProcessRunner
from tests.support.emails import insert_email, insert_emails
from tests.support.query_plans import count_rows_read
from tests.support.sample_emails import insert_failed

Connection = psycopg.Connection[Any]
SETTINGS = load_settings(database_url="postgresql://x@127.0.0.1/x")
LIMIT = 100


@pytest.fixture(autouse=True)
def _lower_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(overview, "RECENT_FAILURES", LIMIT)
    monkeypatch.setattr(search, "_SCAN_LIMIT", LIMIT)
    monkeypatch.setattr(queue_counts, "MAX_COUNTED_ROWS", LIMIT)


@pytest.fixture
def failures(connection: Connection) -> list[UUID]:
    """Two failures, followed by more cancellations than any scan reads."""
    ids = insert_failed(connection, "smtp_550", 2)
    insert_failed(connection, APPLICATION_CANCEL_CODE, 3 * LIMIT)
    return ids


def insert_cancelled(connection: Connection, **columns: Any) -> UUID:
    id_ = insert_email(connection, **columns)
    with connection.transaction():
        cancel(connection, id=id_)
    return id_


@pytest.mark.parametrize(
    ("cancelled", "expected"), [(5, RowCount(5)), (3 * LIMIT, RowCount(3 * LIMIT, estimated=True))]
)
def test_failures_are_counted_exactly(connection: Connection, cancelled: int, expected: RowCount) -> None:
    insert_failed(connection, "smtp_550", 2)
    insert_emails(connection, 3, error_code="smtp_450")
    insert_failed(connection, APPLICATION_CANCEL_CODE, cancelled)
    connection.execute("ANALYZE email_messages")

    counts = count_by_state(connection, MAIL)

    assert (counts.failed, counts.cancelled_by_application) == (RowCount(2), expected)


@pytest.mark.parametrize(("code", "is_failure"), [("suppressed", False), ("recipients_refused", True)])
def test_suppressed_addresses_raise_no_alarm(connection: Connection, code: str, is_failure: bool) -> None:
    insert_failed(connection, code, 20)

    # The gauge of the alert OutboxMailManyFailures has these groups.
    assert bool(count_recent_failures(connection, MAIL).groups) is is_failure
    assert (check_failures(connection, SETTINGS).level is Severity.PROBLEM) is is_failure


@pytest.mark.usefixtures("failures")
def test_status_reports_only_real_failures(database_url: str) -> None:
    status = InProcessRunner(OUTBOX_MAIL_DATABASE_URL=database_url)("status", "--json").json

    assert status["messages"]["FAILED"] == {"rows": 2, "estimated": False}
    assert status["failed_by_code"] == {"smtp_550": 2}
    assert status["cancelled_by_application"]["rows"] > LIMIT


@pytest.mark.usefixtures("failures")
def test_doctor_counts_only_real_failures(connection: Connection) -> None:
    assert check_failures(connection, SETTINGS).found == "2 in the last hour: smtp_550 (2)"


@pytest.mark.usefixtures("failures")
def test_gauges_count_only_real_failures(connection: Connection) -> None:
    gauges = read_gauges(connection, stale_seconds=60, timeout_seconds=60)

    assert gauges["outbox_mail_failed_lately"] == {("ORDER_SHIPPED", "other"): 2}
    assert gauges["outbox_mail_messages"]["FAILED",] == 2


def test_console_lists_only_real_failures(connection: Connection, failures: list[UUID]) -> None:
    state = _read_overview_state(connection, SETTINGS, MAIL)

    assert sorted(letter.id for letter in state.dead_letters) == failures
    assert sorted(letter.id for letter in state.recent_failures) == failures
    assert not state.overview.has_ungrouped_failures


def test_operators_cancellations_are_not_crowded_out(connection: Connection) -> None:
    insert_failed(connection, "cancelled", 3)
    insert_failed(connection, APPLICATION_CANCEL_CODE, 3 * LIMIT)

    assert overview.read_overview(connection).failed_by_code == {"cancelled": 3}


def test_rare_failure_is_reported_behind_a_common_one(connection: Connection) -> None:
    insert_failed(connection, "expired", 2 * LIMIT)
    insert_failed(connection, "template_error")
    insert_failed(connection, APPLICATION_CANCEL_CODE, 3 * LIMIT)

    summary = overview.read_overview(connection)

    assert summary.failed_by_code["template_error"] == 1
    assert not summary.has_all_failures


def test_list_of_failures_is_not_cut_short_if_the_application_cancelled_nothing(connection: Connection) -> None:
    tagged = insert_email(connection, "FAILED", tags=["rare"])
    insert_failed(connection, "expired", 2 * LIMIT)

    page = list_messages(connection, MessageFilter(status=Status.FAILED, tag="rare").exclude_routine_stops())

    assert [row["id"] for row in page.messages] == [tagged]


@pytest.mark.usefixtures("failures")
def test_error_code_of_an_older_failure_is_known(connection: Connection, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("outbox_mail.operations.holds.attribute_values._RECENT_MESSAGES", LIMIT)

    assert "smtp_550" in list_recent_attribute_values(connection, ERROR_CODE)


def test_failures_are_found_without_reading_the_cancelled_emails(connection: Connection, failures: list[UUID]) -> None:
    insert_failed(connection, APPLICATION_CANCEL_CODE, 10_000)
    connection.execute("ANALYZE email_messages")
    criteria = MessageFilter(status=Status.FAILED)

    with connection.transaction(force_rollback=True):
        before = count_rows_read(connection)
        overview.read_overview(connection)
        listed = list_messages(connection, criteria.exclude_routine_stops()).messages
        requeueable = find_eligible_messages(connection, REQUEUE, criteria)
        assert count_rows_read(connection) - before < 1000

    assert sorted(row["id"] for row in listed) == sorted(requeueable) == failures


def test_indexer_examines_a_cancelled_email_once_and_needs_no_template(
    connection: Connection, database_url: str
) -> None:
    id_ = insert_cancelled(connection)
    renderer = SubjectRenderer(lambda: psycopg.connect(database_url), lambda: pytest.fail("loaded the templates"))
    rendered: list[UUID] = []

    def render_subjects(ids: Any) -> dict[UUID, str]:
        rendered.extend(ids)
        return renderer.render_for_index(ids)

    for _ in range(2):
        update_search_index(connection, render_subjects=render_subjects)
        connection.execute("UPDATE email_search_progress SET complete_at = NULL")

    assert rendered == [id_]


def test_encryption_and_secret_removal_leave_a_cancelled_email_unchanged(
    connection: Connection, database_url: str, root: Path
) -> None:
    insert_cancelled(connection, template=PRERENDERED, parameters={"content": "secret"})
    run = InProcessRunner(
        OUTBOX_MAIL_DATABASE_URL=database_url,
        OUTBOX_MAIL_TEMPLATES=f"{root}/examples/shop/templates",
        OUTBOX_MAIL_PARAMETER_KEYS=f"a:{b64encode(bytes(32)).decode()}",
    )
    before = connection.execute("SELECT xmin::text FROM email_messages").fetchall()

    result = run("encrypt")
    remove_old_secrets(connection, {PRERENDERED: PRERENDERED_MANIFEST}, status=Status.FAILED, older_than_days=0)

    assert (result.code, result.err) == (0, "")
    assert connection.execute("SELECT xmin::text FROM email_messages").fetchall() == before


@pytest.mark.parametrize("archive", [False, True])
def test_cancelled_email_and_its_file_are_kept_no_longer_than_a_sent_one(
    connection: Connection, tmp_path: Path, archive: bool
) -> None:
    with connection.transaction():
        file = Attachment.from_bytes(b"secret", filename="mail.mime", store=tmp_path.as_uri())
        old = enqueue(connection, to="ayse@example.com", subject="Hello", text="Hello", attachments=[file])
        cancel(connection, id=old)
    connection.execute(
        "UPDATE email_messages SET created_at = now() - interval '61 d', failed_at = now() - interval '61 d'"
    )
    [stored] = [path for path in tmp_path.rglob("*") if path.is_file()]
    recent = insert_cancelled(connection, created_at=timedelta(days=-70))
    failed = insert_email(connection, "FAILED", created_at=timedelta(days=-61), since=timedelta(days=-61))
    stores = AttachmentStores([tmp_path.as_uri()])

    removed = apply_email_retention(
        connection, stores, Signals(), sent_days=60, failed_days=90, batch_size=10, archive=archive, grace_seconds=0
    )

    assert removed == 1
    assert not stored.exists()
    assert {id_ for (id_,) in connection.execute("SELECT id FROM email_messages")} == {recent, failed}
    archived = connection.execute('SELECT id, error_code, "to" FROM email_messages_archive').fetchall()
    assert archived == ([(old, APPLICATION_CANCEL_CODE, ["ayse@example.com"])] if archive else [])
