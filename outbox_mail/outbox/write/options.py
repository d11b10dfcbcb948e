"""What a producer may ask of a message whatever it carries: when, how urgently, in which order, once.

And how the arguments of a call become rows, one message or many.
"""

from __future__ import annotations

import inspect
import reprlib
import sys
import warnings
from collections.abc import Callable, Collection, Iterable, Mapping
from datetime import UTC, datetime
from typing import Any, Final, TypedDict, TypeVar
from uuid import UUID

from uuid_utils import uuid7

from outbox_mail.constants import Priority
from outbox_mail.errors import InvalidRequestError
from outbox_mail.outbox.write.idempotency import HAS_NONE
from outbox_mail.outbox.write.table_spec import Row
from outbox_mail.outbox.write.text_encoding import array_text, json_text, line_text

Request = TypeVar("Request")

MAX_TAGS: Final = 20

_PRIORITIES: Final = {int(priority): str(int(priority)) for priority in Priority}
_ID_BOUND: Final = 10**100
"""Python refuses to write far larger ones as text."""
_FIRST_MOMENT: Final = datetime(1, 1, 2, tzinfo=UTC)
_LAST_MOMENT: Final = datetime(9999, 12, 30, tzinfo=UTC)


class Steering(TypedDict, total=False):
    """Arguments that every channel's requests have; ``enqueue`` explains them."""

    idempotency_key: str | None
    priority: Priority
    send_at: datetime | None
    expires_at: datetime | None
    tags: Iterable[str]
    entity: tuple[str, str | int | UUID] | None
    ordering_key: str | None


def rows_of(listed: str, requests: Iterable[Request], call: str, row_of: Callable[[Request], Row]) -> list[Row]:
    """The rows of many requests, each with the arguments of ``call``.

    Raises ``InvalidRequestError`` that names the request, too: ``messages[3].to[0]`` where ``listed`` is ``messages``.
    """
    rows = []
    for index, request in enumerate(requests):
        if not isinstance(request, Mapping):
            raise InvalidRequestError(
                f"{listed}[{index}]",
                f"{type(request).__name__} is not a dict",
                f"Pass the arguments of {call} as a dict",
            )
        try:
            rows.append(row_of(request))
        except InvalidRequestError as error:
            raise InvalidRequestError(f"{listed}[{index}].{error.field}", error.problem, error.advice) from None
    return rows


def given_arguments(request: Mapping[str, Any], known: Collection[str], required: Iterable[str]) -> dict[str, Any]:
    """Those that are not None, which means that nothing was asked for.

    Raises ``InvalidRequestError`` for one that is not ``known``, and for a ``required`` one that is missing.
    """
    if unknown := request.keys() - known:
        raise InvalidRequestError(
            min(map(str, unknown)), "there is no such argument", f"Use one of {', '.join(sorted(known))}"
        )
    for name in required:
        if name not in request:
            raise InvalidRequestError(name, "it is missing", "It is always needed")
    return {name: value for name, value in request.items() if value is not None}


def steering_row(request: Mapping[str, Any]) -> Row:
    """The steering columns for one request, a new id among them; a channel adds its own columns.

    Raises ``InvalidRequestError`` that names the argument.
    """
    row = {"id": str(uuid7()), "priority": _priority(request.get("priority"))}
    for key in ("idempotency_key", "ordering_key"):
        if (value := request.get(key)) is not None:
            row[key] = line_text(key, value, 255)
            if HAS_NONE.search(value):
                _warn_of_none(key)
    if "send_at" in request or "expires_at" in request:
        _add_times(row, moment("send_at", request.get("send_at")), moment("expires_at", request.get("expires_at")))
    if (tags := request.get("tags")) is not None and (checked := _tags(tags)):
        row["tags"] = array_text(checked)
    if (entity := request.get("entity")) is not None:
        row["entity_type"], row["entity_id"] = entity_pair(entity, 100, 255)
    if trace_context := _current_trace():
        row["trace_context"] = json_text(trace_context)
    return row


def _warn_of_none(key: str) -> None:
    """Points at the producer's own line, and Python shows it once for each. Some keys have the word on purpose."""
    frame, calls = inspect.currentframe(), 1
    while frame is not None and str(frame.f_globals.get("__name__")).partition(".")[0] == "outbox_mail":
        frame, calls = frame.f_back, calls + 1
    warnings.warn(
        f"{key}: it has 'None' in it. If an id is missing there, flush the session first: the database gives it",
        stacklevel=calls,
    )


def _priority(value: object) -> str:
    if value is None:
        return _PRIORITIES[Priority.NORMAL]
    if isinstance(value, bool) or not isinstance(value, int) or value not in _PRIORITIES:
        raise InvalidRequestError(
            "priority", f"{reprlib.repr(value)} is none", "Use Priority.HIGH, Priority.NORMAL or Priority.BULK"
        )
    return _PRIORITIES[value]


def _add_times(row: Row, send_at: datetime | None, expires_at: datetime | None) -> None:
    if expires_at is not None:
        if expires_at <= (send_at or datetime.now(UTC)):
            earlier = "send_at" if send_at else "now"
            raise InvalidRequestError("expires_at", f"it is not after {earlier}", "Such a message could never be sent")
        row["expires_at"] = expires_at.isoformat()
    if send_at is not None:
        row["send_at"] = send_at.isoformat()


def moment(field: str, value: object) -> datetime | None:
    """``value`` if it is an aware datetime that PostgreSQL takes, or None. Raises ``InvalidRequestError``."""
    if value is None:
        return None
    if not isinstance(value, datetime):
        raise InvalidRequestError(field, f"{type(value).__name__} is not a datetime", "Pass an aware datetime")
    if value.utcoffset() is None:
        raise InvalidRequestError(
            field, "it is naive: its time zone is unknown", "Pass an aware one: datetime.now(UTC)"
        )
    if not _FIRST_MOMENT <= value <= _LAST_MOMENT:
        raise InvalidRequestError(field, "it is out of bounds", "Pass one from 0001-01-02 to 9999-12-30, in UTC")
    return value


def _tags(value: Any) -> list[str]:
    if isinstance(value, (str, bytes, Mapping)) or not isinstance(value, Iterable):
        raise InvalidRequestError("tags", f"{type(value).__name__} is not a list", "Pass a list of str")
    tags = [line_text(f"tags[{index}]", tag, 100) for index, tag in enumerate(value)]
    if len(tags) > MAX_TAGS:
        raise InvalidRequestError("tags", f"there are {len(tags)}", f"Use {MAX_TAGS} at most")
    return tags


def entity_pair(value: object, longest_type: int, longest_id: int) -> tuple[str, str]:
    """Type and id as texts. Raises ``InvalidRequestError`` that names the part at fault."""
    if not isinstance(value, (tuple, list)) or len(value) != 2:
        raise InvalidRequestError("entity", "it is not a pair", "Pass (type, id), such as ('order', 42)")
    kind, id_ = value
    if id_ is None:
        raise InvalidRequestError(
            "entity[1]", "it is None", "If the database gives the id, flush first: session.flush()"
        )
    if isinstance(id_, bool) or not isinstance(id_, (str, int, UUID)):
        raise InvalidRequestError("entity[1]", f"{type(id_).__name__} is no id", "Pass str, int or UUID")
    if isinstance(id_, int) and abs(id_) >= _ID_BOUND:
        raise InvalidRequestError("entity[1]", "the number is too large", "Pass an id")
    return line_text("entity[0]", kind, longest_type), line_text("entity[1]", str(id_), longest_id)


def _current_trace() -> dict[str, str] | None:
    """The producer's W3C trace context, if its process uses OpenTelemetry; this library never loads it."""
    propagate = sys.modules.get("opentelemetry.propagate")
    if propagate is None:
        return None
    carrier: dict[str, str] = {}
    propagate.inject(carrier)
    return {name: value for name, value in carrier.items() if name in ("traceparent", "tracestate")} or None
