"""Delivers a test's emails in-process, using the real delivery code and an in-memory provider."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from dataclasses import fields, replace
from datetime import UTC, datetime, timedelta
from operator import methodcaller
from typing import Any, Final, NamedTuple, cast
from uuid import UUID

from outbox_mail.constants import APPLICATION_CANCEL_CODE
from outbox_mail.errors import DeliveryError
from outbox_mail.mail.attachments.database_refs import build_database_ref
from outbox_mail.mail.attachments.store_interface import FileTooLargeError
from outbox_mail.mail.channel import MailChannel
from outbox_mail.mail.message import Message
from outbox_mail.mail.providers.memory import MemoryProvider
from outbox_mail.outbox.db.pool import Database
from outbox_mail.outbox.deliver.provider import Deadline
from outbox_mail.outbox.signals import Signals
from outbox_mail.outbox.status import Status
from outbox_mail.outbox.write.options import validate_datetime
from outbox_mail.runtime.wiring import build_attachment_stores, build_email_delivery
from outbox_mail.testing.clock import is_clock_moved
from outbox_mail.testing.inbox.messages import ReceivedEmail
from outbox_mail.testing.project_settings import open_project_templates
from outbox_mail.testing.recorder import MAILS, OutboxRecorder, RecordedRow, TransactionOutcome
from outbox_mail.testing.sqlite_outbox import StoredRow, parse_time

# Hide this module's frames from assertion tracebacks, so that pytest points at the test.
__tracebackhide__ = methodcaller("errisinstance", AssertionError)


class _Failure(NamedTuple):
    id: UUID
    status: str
    code: str
    message: str


class _MemoryFiles:
    """A ``FileSource`` that stands in for the ``email_outbox_files`` table on SQLite."""

    def __init__(self, files: Mapping[str, bytes]) -> None:
        self._files = files

    def read(self, parts: tuple[str, ...], max_bytes: int, timeout_seconds: float | None) -> bytes:  # noqa: ARG002
        content = self._files[build_database_ref(UUID(parts[0]))]
        if len(content) > max_bytes:
            raise FileTooLargeError(len(content))
        return content


class InlineDelivery:
    """A callable that delivers the emails that the current test has committed."""

    def __init__(self, record: OutboxRecorder, settings: Mapping[str, Any]) -> None:
        self._record, self._settings = record, settings
        self._provider: Final = MemoryProvider()

    def __call__(self, *, at: datetime | None = None) -> list[ReceivedEmail]:
        """Deliver the emails that this test has committed and that are due, and return all emails delivered so far.

        ``at`` is the time that decides which emails are due or expired. It defaults to the test's clock, which
        time-machine or freezegun may have moved.

        The test fails if an email cannot be sent, or if the transaction that enqueued or cancelled it is still open.
        """
        validate_datetime("at", at)
        states = [state for state in self._record.fetch_states(MAILS) if not state.written.repeats]
        waiting = [_describe_email(written) for written, outcome in states if outcome is TransactionOutcome.OPEN]
        cancelled = self._record.list_uncommitted_cancellations()
        waiting += [f"the cancellation of {_describe_email(written)}" for written in cancelled]
        if waiting:
            raise AssertionError(
                f"Not committed yet: {', '.join(waiting)}. Emails are sent only after a commit. Commit in this test, "
                "or use the `outbox` fixture if your tests run in transactions that are rolled back."
            )
        committed = [state.written for state in states if state.outcome is TransactionOutcome.COMMITTED]
        failures = []
        for url in dict.fromkeys(written.database_url for written in committed):
            deliver = self._deliver_from_postgresql if url else self._deliver_from_memory
            failures += deliver([written for written in committed if written.database_url == url], at)
        named = {each.id: _describe_email(each) for each in committed}
        lines = [
            f"{named[id_]} is {status}, {code}: {message}"
            for id_, status, code, message in failures
            if code != APPLICATION_CANCEL_CODE
        ]
        if lines:
            raise AssertionError("\n".join(lines))
        return [
            ReceivedEmail(number, mail.envelope_sender, mail.recipients, mail.data)
            for number, mail in enumerate(self._provider.sent, start=1)
        ]

    def _deliver_from_postgresql(self, written: list[RecordedRow], at: datetime | None) -> list[_Failure]:
        delivery = build_email_delivery(written[0].build_settings(self._settings), Signals(), process="test")
        dispatch = replace(delivery.dispatch, providers=dict.fromkeys(delivery.dispatch.providers, self._provider))
        delivery = replace(delivery, dispatch=dispatch)
        uses_real_time = at is None and not is_clock_moved()
        with closing(delivery.database):
            for each in written:
                if uses_real_time:
                    delivery.deliver(each.id)
                    continue
                with _simulate_time(delivery.database, each, at) as is_due:
                    if is_due:
                        delivery.deliver(each.id)
            with delivery.database.connection() as connection:
                failed = connection.execute(
                    """SELECT id, status, error_code, error_message FROM email_messages
                        WHERE id = ANY (%s) AND status <> 'SENT' AND error_code IS NOT NULL""",
                    [[each.id for each in written]],
                ).fetchall()
        return [_Failure(*row) for row in failed]

    def _deliver_from_memory(self, written: list[RecordedRow], at: datetime | None) -> list[_Failure]:
        """Render and compose the due emails as a worker does, but without the parts that need its database."""
        settings = written[0].build_settings(self._settings)
        channel = replace(
            cast("MailChannel", build_email_delivery(settings, Signals(), process="test").channel),
            templates=open_project_templates(settings, ""),
            stores=build_attachment_stores(settings, _MemoryFiles(self._record.sqlite.files)),
            queue_snapshot=lambda _snapshot: None,
            budget=None,
            database=None,
        )
        sqlite = self._record.sqlite
        waiting_keys = set()
        for row in sqlite.list_rows(MAILS):
            if row.get("sent_at") or row.get("failed_at") or row["ordering_key"] in waiting_keys:
                continue
            id_ = UUID(row["id"])
            now = _choose_delivery_time(parse_time(row["send_at"]), at)
            if now is None:
                if row["ordering_key"] is not None:
                    waiting_keys.add(row["ordering_key"])
                continue
            try:
                self._send_row(channel, row, now)
            except DeliveryError as error:
                sqlite.update(id_, failed_at=now, error_code=error.code, error_message=str(error))
            else:
                sqlite.update(id_, sent_at=now)
        return [
            _Failure(UUID(row["id"]), Status.FAILED, row["error_code"], row["error_message"])
            for row in sqlite.list_rows(MAILS)
            if row.get("failed_at")
        ]

    def _send_row(self, channel: MailChannel, row: StoredRow, now: datetime) -> None:
        columns = {field.name: row[field.name] for field in fields(Message) if field.name in row}
        columns.update(id=UUID(row["id"]), send_at=parse_time(row["send_at"]), claims=1, attempt_count=0)
        message = Message(**columns)
        expires_at = parse_time(row["expires_at"])
        expiry_seconds = channel.get_policy(message).expires_after_seconds
        if expires_at is not None:
            if expires_at <= now:
                raise DeliveryError("expired", "not sent before expires_at")
        elif expiry_seconds is not None and (now - message.dated_at).total_seconds() > expiry_seconds:
            raise DeliveryError("expired", f"not sent within the template's expiry time of {expiry_seconds:g} s")
        self._provider.send(channel.prepare(message), Deadline(math.inf))


def _choose_delivery_time(send_at: datetime | None, at: datetime | None) -> datetime | None:
    """Return the time at which to deliver an email, or None if it is not due."""
    now = at or datetime.now(UTC)
    if send_at is not None and send_at > now:
        return None
    return now.astimezone(UTC)


@contextmanager
def _simulate_time(database: Database, email: RecordedRow, at: datetime | None) -> Iterator[bool]:
    """Yield whether the email is due. If so, make its row as old as it is in the test, until the block ends.

    Workers take the time from the database, whose clock a test cannot move.
    """
    with database.connection() as connection:
        times = connection.execute(
            """SELECT created_at, due_at, send_at, expires_at FROM email_messages
                WHERE id = %s AND status = 'PENDING'""",
            [email.id],
        ).fetchone()
    if times is None:
        yield False
        return
    _, _, send_at, expires_at = times
    now = _choose_delivery_time(send_at, at)
    if now is None:
        yield False
        return
    age = max(now - max(email.written_at, send_at or email.written_at), timedelta(0))
    is_expired = None if expires_at is None else expires_at <= now
    with database.connection() as connection:
        connection.execute(
            """UPDATE email_messages SET created_at = now() - %s, due_at = now(), send_at = NULL,
                expires_at = CASE %s::boolean WHEN true THEN now() WHEN false THEN 'infinity' END
                WHERE id = %s""",
            [age, is_expired, email.id],
        )
    try:
        yield True
    finally:
        with database.connection() as connection:
            connection.execute(
                """UPDATE email_messages SET created_at = %s, due_at = %s, send_at = %s, expires_at = %s,
                    sent_at = CASE status WHEN 'SENT' THEN %s END, failed_at = CASE status WHEN 'FAILED' THEN %s END
                    WHERE id = %s""",
                [*times, now, now, email.id],
            )


def _describe_email(written: RecordedRow) -> str:
    return f"{written.row['template']} to {', '.join(written.row['to'])}"
