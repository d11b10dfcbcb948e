"""What was typed into a search, as the filter of an operation."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import timedelta
from typing import Final

from outbox_mail.console.pages import Question
from outbox_mail.errors import NotFoundError, UsageError
from outbox_mail.operations.filters import Filter, addresses_in
from outbox_mail.outbox.status import Status

PERIODS: Final = {
    "1h": ("the last hour", timedelta(hours=1)),
    "24h": ("the last 24 hours", timedelta(hours=24)),
    "7d": ("the last 7 days", timedelta(days=7)),
    "30d": ("the last 30 days", timedelta(days=30)),
}
FIELDS: Final = ("to", "template", "status", "error_code", "provider", "tag", "entity", "since")
NO_PROVIDER: Final = "(none)"
"""The value of the provider field for messages that never reached one."""
_PERSONAL: Final = frozenset({"to", "entity", "tag"})
"""They may name a person, so they stand in no URL."""


def typed(question: Question) -> dict[str, str]:
    """The fields of a search: those kept under its name, or the plain ones of a link."""
    name = question.query.get("search", "")
    if not name:
        return {
            field: question.query[field] for field in FIELDS if question.query.get(field) and field not in _PERSONAL
        }
    found = question.console.searches.find(name)
    if found is None:
        raise NotFoundError("This search is too old. Search again")
    # The period alone may be changed on the way.
    return {**found, "since": question.query["since"]} if "since" in question.query else dict(found)


def read_strictly(question: Question) -> dict[str, str]:
    """Return the search fields for a bulk action. Raise ``UsageError`` rather than ignore a condition in the URL."""
    fields = typed(question)
    for name, value in question.query.items():
        # An empty period is the form's "at any time".
        if name in {"action", "told", "since"} or (name == "search" and value):
            continue
        if fields.get(name) != value:
            raise UsageError(name[:40], "this condition is empty or not supported in a URL", "Search under Messages")
    return fields


def kept(question: Question, fields: Mapping[str, str]) -> dict[str, str]:
    """The query of a link to the search for ``fields``."""
    given = {field: fields[field].strip() for field in FIELDS if fields.get(field, "").strip()}
    return {"search": question.console.searches.keep(given)} if _PERSONAL & given.keys() else given


def filter_of(fields: Mapping[str, str]) -> Filter:
    """Raises ``UsageError`` for what can't be meant."""
    entity: tuple[str, str] | None = None
    if given := fields.get("entity"):
        kind, found, id_ = given.partition(":")
        if not (kind and found and id_):
            raise UsageError("entity", f"{given[:40]!r} is no entity", "Write its type and id: order:42")
        entity = (kind, id_)
    since = fields.get("since")
    if since and since not in PERIODS:
        raise UsageError("since", "there is no such period", f"Give one of {', '.join(PERIODS)}")
    period = PERIODS[since][1] if since else None
    status = fields.get("status")
    if status and status not in list(Status):
        raise UsageError("status", "there is no such status", f"Give one of {', '.join(Status)}")
    provider = fields.get("provider")
    return Filter(
        status=Status(status) if status else None,
        kind=fields.get("template"),
        tag=fields.get("tag"),
        recipient=addresses_in(fields.get("to", "")) or None,
        provider=None if provider == NO_PROVIDER else provider,
        has_provider=False if provider == NO_PROVIDER else None,
        error_code=fields.get("error_code"),
        entity=entity,
        # When it came into that status; without one, when it was asked for.
        failed_since=period if status == Status.FAILED else None,
        sent_since=period if status == Status.SENT else None,
        created_since=None if status in {Status.FAILED, Status.SENT} else period,
    )


def in_words(fields: Mapping[str, str]) -> str:
    """What is searched for."""
    said = [f"{name.replace('_', ' ')} {value}" for name, value in fields.items() if name != "since"]
    if since := fields.get("since"):
        said.append(PERIODS[since][0])
    return ", ".join(said) or "all messages"
