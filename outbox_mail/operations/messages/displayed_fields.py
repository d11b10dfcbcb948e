"""Choose the columns of a message that a detail view shows."""

from collections.abc import Mapping
from typing import Any, Final

from outbox_mail.operations.row_loading import FAR_FUTURE
from outbox_mail.outbox.status import Status

_INTERNAL: Final = frozenset({"failure_history", "refund_claim", "hold_id", "parameter_types", "is_mailing"})
_SHOWN_ELSEWHERE: Final = frozenset({"attempts", "hold", "deliveries"})
_OMITTED_IF_ZERO: Final = frozenset({"claims", "reap_count", "attempt_count", "at_most_once"})


def select_displayed_fields(row: Mapping[str, Any]) -> dict[str, Any]:
    """Return a message's or event's fields, without those that are empty, internal or no longer in effect."""
    omitted = {*_INTERNAL, *_SHOWN_ELSEWHERE, *(name for name in _OMITTED_IF_ZERO if not row.get(name))}
    if row.get("status") != Status.PENDING:
        omitted |= {"due_at", "bound_until"}
    if row.get("expires_at") and row["expires_at"].year >= FAR_FUTURE.year:
        omitted.add("expires_at")
    return {name: value for name, value in row.items() if name not in omitted and value not in (None, [], {})}
