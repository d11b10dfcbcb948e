"""Warns when a request is skipped as a duplicate, although the earlier message will not do what it asks for."""

from collections.abc import Generator, Mapping
from datetime import UTC, datetime, timedelta
from typing import Final

from outbox_mail.constants import APPLICATION_CANCEL_CODE, APPLICATION_CANCELLING_CODE, OPERATOR_ACTION_CODES
from outbox_mail.outbox.status import Status
from outbox_mail.outbox.write.caller_warnings import warn_caller
from outbox_mail.outbox.write.drivers import Rows, Statement
from outbox_mail.outbox.write.table_spec import Row, TableSpec
from outbox_mail.outbox.write.text_encoding import encode_json

_SEND_AT_TOLERANCE: Final = timedelta(minutes=1)
"""A retried request that computes its ``send_at`` from the current time differs a little from the original."""
_ISO_FORMAT_SQL: Final = """'YYYY-MM-DD"T"HH24:MI:SS"Z"'"""


def warn_about_skipped_requests(table: TableSpec, skipped: Mapping[str, Row]) -> Generator[Statement, Rows]:
    """Compare each skipped request with the existing message whose id it is keyed by, if the role may read that."""
    # A refused query would abort the caller's transaction.
    [(may_read,)] = yield Statement(
        f"""SELECT bool_and(has_column_privilege('{table.name}', name, 'SELECT'))
            FROM unnest(ARRAY['status', 'error_code', 'send_at', 'created_at']) name""",
        {},
    )
    if not may_read:
        return
    existing = yield Statement(
        f"""SELECT id::text, status, error_code,
                to_char(send_at AT TIME ZONE 'UTC', {_ISO_FORMAT_SQL}),
                to_char(created_at AT TIME ZONE 'UTC', {_ISO_FORMAT_SQL})
            FROM {table.name}
            WHERE id = ANY (ARRAY(SELECT json_array_elements_text(CAST(%(ids)s AS json))::uuid))""",
        {"ids": encode_json(list(skipped))},
    )
    for id_, status, error_code, send_at, created_at in existing:
        # An email that the application cancelled keeps its key only if someone may have received it.
        is_sent = status == Status.SENT or error_code == APPLICATION_CANCEL_CODE
        if status == Status.FAILED and not is_sent:
            _warn_about_failed_message(id_, error_code)
        elif error_code == APPLICATION_CANCELLING_CODE:
            warn_caller(
                f"idempotency_key: already used by message {id_}, which was cancelled while it was being sent, so this "
                "request sends nothing. Enqueue it again after that attempt has ended, which frees the key if the "
                "email reached nobody"
            )
        else:
            warn_if_send_at_differs(
                id_,
                send_at,
                skipped[id_].get("send_at"),
                created_at=datetime.fromisoformat(created_at),
                is_sent=is_sent,
            )


def warn_if_send_at_differs(
    id_: str, stored: str | None, requested: str | None, *, created_at: datetime, is_sent: bool
) -> None:
    """Warn if a skipped request asks for a clearly different time. Both times are in ISO 8601 format, or None."""
    now = datetime.now(UTC)
    stored_at = datetime.fromisoformat(stored) if stored else created_at
    requested_at = datetime.fromisoformat(requested) if requested else now
    if stored_at <= now and abs(requested_at - now) <= _SEND_AT_TOLERANCE:
        # The request asks for the current time, and the existing message is already due.
        return
    # A retried job asks for the same time, or for the same delay from the time at which it runs.
    is_same_time = abs(stored_at - requested_at) <= _SEND_AT_TOLERANCE
    is_same_delay = abs((stored_at - created_at) - (requested_at - now)) <= _SEND_AT_TOLERANCE
    if is_same_time or is_same_delay:
        return
    if is_sent:
        warn_caller(
            f"idempotency_key: already used by message {id_}, which had a different send_at and was already sent, so "
            "this request sends nothing. Only if its recipients should receive it again, "
            "cancel it with free_sent_keys=True"
        )
    else:
        warn_caller(
            f"idempotency_key: already used by message {id_}, which has a different send_at, so this request changes "
            "nothing. To move the email, cancel it first, with free_sent_keys=True"
        )


def _warn_about_failed_message(id_: str, error_code: str) -> None:
    if error_code in OPERATOR_ACTION_CODES:
        warn_caller(
            f"idempotency_key: already used by message {id_}, which was {error_code}, so this request sends "
            "nothing. To send it, call cancel(), then enqueue it again with the same key"
        )
    else:
        warn_caller(
            f"idempotency_key: already used by message {id_}, which failed with {error_code}, so this request "
            "sends nothing. To retry that email unchanged, requeue it. "
            "To send a corrected email, use a new key for that email only"
        )
