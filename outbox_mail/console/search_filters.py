"""Convert search form fields to message filters."""

from collections.abc import Mapping
from dataclasses import replace
from datetime import UTC, date, datetime, time, timedelta
from typing import Final

from outbox_mail.console.pages import PageRequest
from outbox_mail.constants import DISMISSED_CODES
from outbox_mail.errors import NotFoundError, UsageError
from outbox_mail.mail.feedback.model import FeedbackGroup
from outbox_mail.mail.outbox import MAIL
from outbox_mail.operations.events.list_deliveries import DISMISSED
from outbox_mail.operations.filter_fields import FILTER_FIELDS
from outbox_mail.operations.filters import CANCELLED_CODES, MessageFilter, Moment, parse_filter_fields
from outbox_mail.operations.formatting import DISPLAY_TIMEZONE
from outbox_mail.outbox.records import Outbox
from outbox_mail.outbox.status import Status

CANCELLED: Final = "CANCELLED"
"""The ``status`` field that selects what an operator or the application cancelled."""
PERIODS: Final = {
    "1h": ("the last hour", timedelta(hours=1)),
    "24h": ("the last 24 hours", timedelta(hours=24)),
    "7d": ("the last 7 days", timedelta(days=7)),
    "30d": ("the last 30 days", timedelta(days=30)),
}
_DATE_FIELDS: Final = {"from_date": "from", "to_date": "through"}
"""The fields of a date range, each with the word that introduces it in a summary."""
NO_PROVIDER: Final = "(none)"
"""A special value for the provider filter. It selects messages that were never passed to a provider."""
_PERSONAL: Final = frozenset(field.name for fields in FILTER_FIELDS.values() for field in fields if field.is_personal)
"""The search fields that may identify a person, and therefore never appear in a URL."""
_OVERRIDABLE: Final = ("status", "error_code", "since", "feedback")
"""The fields of a saved search that the query string can replace or, with an empty value, remove."""


def _get_field_names(outbox: Outbox) -> list[str]:
    """Return the fields of a channel's search, in the order in which a summary names them."""
    names = [field.name for field in FILTER_FIELDS[outbox.name]]
    names.insert(names.index("error_code"), "status")
    if outbox.receives_feedback:
        names.append("feedback")
    return [*names, "since", *_DATE_FIELDS]


def read_search_fields(request: PageRequest, outbox: Outbox = MAIL) -> dict[str, str]:
    """Return the search form values from the query string, or from the saved search whose token is in the URL."""
    name = request.query.get("search", "")
    given = {field: request.query[field] for field in _get_field_names(outbox) if field in request.query}
    for field, value in given.items():
        if value and field in _PERSONAL:
            raise UsageError(field, "this filter cannot be passed in a URL", "Use the search form")
    if not name:
        return {field: value for field, value in given.items() if value}
    found = request.console.searches.find(name)
    # Both lists keep their searches in one store, and neither can apply the other's filters.
    if found is None or found.keys() - set(_get_field_names(outbox)):
        raise NotFoundError("This search has expired. Search again")
    return {**found, **{field: value for field, value in given.items() if field in _OVERRIDABLE}}


def read_bulk_action_filters(request: PageRequest) -> dict[str, str]:
    """Return the search form values that select the messages for a bulk action.

    Raises ``UsageError`` if the URL contains a filter that cannot be applied, because ignoring it would select too
    many messages.
    """
    fields = read_search_fields(request)
    for name, value in request.query.items():
        # An empty period is the form's "at any time".
        if name in {"action", "told", "since"} or (name == "search" and value):
            continue
        if fields.get(name) != value:
            raise UsageError(
                name[:40],
                "this filter is empty or cannot be passed in a URL",
                "Use the search form on the Messages page",
            )
    if fields.get("status") == CANCELLED:
        # No action applies to what the application cancelled.
        return fields | {"status": Status.FAILED.value, "error_code": fields.get("error_code") or "cancelled"}
    return fields


def encode_search(request: PageRequest, fields: Mapping[str, str], outbox: Outbox = MAIL) -> dict[str, str]:
    """Return the URL query parameters for a search.

    A search that may contain personal data is saved on the server, and only its random token appears in the URL.
    """
    given = {field: fields[field].strip() for field in _get_field_names(outbox) if fields.get(field, "").strip()}
    return {"search": request.console.searches.put(given)} if _PERSONAL & given.keys() else given


def build_filter(fields: Mapping[str, str], outbox: Outbox = MAIL) -> MessageFilter:
    """Build a filter from search fields. Raises ``UsageError`` for an invalid value."""
    start, end = parse_time_range(fields)
    feedback = fields.get("feedback")
    if feedback and feedback not in list(FeedbackGroup):
        raise UsageError("feedback", "there is no such feedback", f"Use one of {', '.join(FeedbackGroup)}")
    status = fields.get("status")
    error_codes: tuple[str, ...] | None = None
    if status == DISMISSED and outbox.has_destinations:
        status, error_codes = Status.FAILED, DISMISSED_CODES
    elif status == CANCELLED:
        status, error_codes = Status.FAILED, CANCELLED_CODES
    if status and status not in list(Status):
        raise UsageError("status", "there is no such status", f"Use one of {', '.join(Status)}")
    criteria = replace(
        parse_filter_fields(outbox, {name: value for name, value in fields.items() if value}),
        status=Status(status) if status else None,
        error_codes=error_codes,
        feedback=FeedbackGroup(feedback) if feedback else None,
    )
    if criteria.provider == NO_PROVIDER and not outbox.has_destinations:
        criteria = replace(criteria, provider=None, has_provider=False)
    return criteria.limit_time_range(start, end)


def parse_time_range(fields: Mapping[str, str]) -> tuple[Moment | None, Moment | None]:
    """Return the start and the exclusive end of the time that lies within both the period and the dates."""
    since = fields.get("since")
    if since and since not in PERIODS:
        raise UsageError("since", "there is no such period", f"Use one of {', '.join(PERIODS)}")
    start = _parse_midnight("from date", fields.get("from_date"), days_later=0)
    end = _parse_midnight("to date", fields.get("to_date"), days_later=1)
    if start and end and start >= end:
        raise UsageError("to date", "is before the from date", "Choose a later date")
    if since:
        label, period = PERIODS[since]
        period_start = datetime.now(UTC) - period
        if end and end <= period_start:
            raise UsageError("to date", f"is before {label}", "Choose a later date or a longer period")
        if start is None or start < period_start:
            return period, end
    return start, end


def _parse_midnight(name: str, text: str | None, *, days_later: int) -> datetime | None:
    """Return the start of a day in the browser's time zone."""
    if not text:
        return None
    try:
        day = date.fromisoformat(text) + timedelta(days=days_later)
        return datetime.combine(day, time(), DISPLAY_TIMEZONE.get()).astimezone(UTC)
    except ValueError, OverflowError:
        raise UsageError(name, "is not a valid date", "Use a date such as 2026-07-01") from None


def build_list_filter(fields: Mapping[str, str], outbox: Outbox = MAIL) -> MessageFilter:
    """Build the filter for the rows of a list. The Failed tab leaves out cancelled and discarded messages."""
    criteria = build_filter(fields, outbox)
    if criteria.status is Status.FAILED and criteria.error_code is None and criteria.error_codes is None:
        return replace(criteria, excluded_error_codes=DISMISSED_CODES)
    return criteria


def describe_search(fields: Mapping[str, str], everything: str = "all messages") -> str:
    """Return a readable summary of the search filters, such as "status FAILED, the last hour"."""
    parts = [
        value if name == "feedback" else f"{name.replace('_', ' ')} {value}"
        for name, value in fields.items()
        if value and name != "since" and name not in _DATE_FIELDS
    ]
    if dates := [f"{word} {fields[name]}" for name, word in _DATE_FIELDS.items() if fields.get(name)]:
        parts.append(" ".join(dates))
    if since := fields.get("since"):
        parts.append(PERIODS[since][0])
    return ", ".join(parts) or everything
