"""Which messages an operation is about: conditions that people name, as SQL with parameters."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Any, Final
from uuid import UUID

from outbox_mail.errors import UsageError
from outbox_mail.mail.addresses import MailboxError, parse_mailbox
from outbox_mail.mail.outbox import MAIL
from outbox_mail.mail.search.terms import ADDRESS, is_address, spellings
from outbox_mail.outbox.records import Outbox
from outbox_mail.outbox.status import Status

MAX_TEXT_CHARS: Final = 1000
MAX_ADDRESSES: Final = 1000
_MOST_PATTERNS: Final = 50
"""LIKE sorts nearly all rows out in a tenth of the time, but looks for one address after the other."""
_EVERYBODY: Final = """array_to_string(m."to" || m.cc || m.bcc, ' ')"""
Moment = datetime | timedelta
"""A point in time, or how long before now by the database's clock."""

_TIMES: Final = {
    f"{step}_{bound}": (f"{step}_at", sign)
    for step in ("created", "failed", "sent")
    for bound, sign in (("since", ">="), ("until", "<"))
}


@dataclass(frozen=True, slots=True)
class Filter:
    """All conditions hold together; None and empty leave one out. Checked when made: raises ``UsageError``."""

    status: Status | None = None
    kind: str | None = None
    """What ``Outbox.kind`` names: a mail's template."""
    tag: str | None = None
    recipient: str | Sequence[str] | None = None
    """An address among a mail's to, cc and bcc, in whatever case, with or without a name. Of several, any."""
    provider: str | None = None
    """Who had it last; where rows name who is to get them (``Outbox.route``), that one."""
    error_code: str | None = None
    ordering_key: str | None = None
    entity: tuple[str, str] | None = field(default=None)
    """Type and id."""
    created_since: Moment | None = None
    created_until: Moment | None = None
    failed_since: Moment | None = None
    """Given up since then; it leaves messages out that are not FAILED."""
    failed_until: Moment | None = None
    sent_since: Moment | None = None
    """Accepted by the provider since then; it leaves messages out that are not SENT."""
    sent_until: Moment | None = None
    outbox: Outbox = MAIL
    has_provider: bool | None = None
    """False selects messages that never reached a provider."""

    def __post_init__(self) -> None:
        named = {
            self.outbox.kind: self.kind,
            "tag": self.tag,
            "provider": self.provider,
            "error_code": self.error_code,
            "ordering_key": self.ordering_key,
            "entity": "".join(self.entity) if self.entity else None,
        }
        for name, value in named.items():
            if value is not None:
                storable(name, value)
        for address in self.recipients:
            storable("recipient", address)
        if len(self.recipients) > MAX_ADDRESSES:
            raise UsageError("to", f"{len(self.recipients):,} addresses", f"Ask for {MAX_ADDRESSES:,} at a time")
        for name in _TIMES:
            aware(name, getattr(self, name))

    @property
    def recipients(self) -> tuple[str, ...]:
        """All of ``recipient``."""
        return (self.recipient,) if isinstance(self.recipient, str) else tuple(self.recipient or ())

    def require_address(self, *, parts: bool = False) -> None:
        """Raise ``UsageError`` when a ``recipient`` is none that a message can be for, as ``enqueue`` does.

        With ``parts``, what is meant as a part of an address passes. For a search that found nothing. Before it nobody
        can say so: SQL may have written anything into a row.
        """
        for address in self.recipients:
            if parts and not is_address(address):
                continue
            try:
                parse_mailbox(address)
            except MailboxError as error:
                which = f"{address[:60]!r}: " if len(self.recipients) > 1 else ""
                raise UsageError("to", which + error.problem, error.advice) from None

    @property
    def only_status(self) -> Status | None:
        """The one status that all matches have, if that is known."""
        if self.status:
            return Status(self.status)
        if self.failed_since is not None or self.failed_until is not None:
            return Status.FAILED
        return Status.SENT if self.sent_since is not None or self.sent_until is not None else None

    def indexed(self, column: str) -> list[str]:
        """Those of its ``conditions`` that indexes serve where rows are read in the order of ``column``."""
        values = Filter(status=self.only_status, entity=self.entity, error_code=self.error_code, outbox=self.outbox)
        return [*values.conditions()[0], *self.times(column)]

    def times(self, column: str) -> list[str]:
        """Those of its ``conditions`` that bound the time in ``column``."""
        return [
            f"m.{column} {sign} {moment_sql(name)}"
            for name, (bounded, sign) in _TIMES.items()
            if bounded == column and getattr(self, name) is not None
        ]

    def conditions(self) -> tuple[list[str], dict[str, Any]]:
        """SQL conditions on row ``m`` and their parameters."""
        found = list(self._conditions())
        parameters = {name: value for _, values in found for name, value in values.items()}
        return [condition for condition, _ in found], parameters

    def _conditions(self) -> Iterator[tuple[str, dict[str, Any]]]:
        if self.only_status:
            # As a constant: a parameter would hide the partial indexes from the planner.
            yield f"m.status = '{self.only_status}'", {}
        columns = {
            self.outbox.kind: self.kind,
            self.outbox.route or "provider": self.provider,
            "error_code": self.error_code,
            "ordering_key": self.ordering_key,
        }
        for column, value in columns.items():
            if value is not None:
                yield f"m.{column} = %({column})s", {column: value}
        if self.has_provider is not None:
            yield f"m.provider IS {'NOT NULL' if self.has_provider else 'NULL'}", {}
        if self.tag is not None:
            yield "%(tag)s = ANY (m.tags)", {"tag": self.tag}
        if self.recipients:
            yield from self._build_recipient_conditions()
        if self.entity is not None:
            yield (
                "m.entity_type = %(entity_type)s AND m.entity_id = %(entity_id)s",
                {"entity_type": self.entity[0], "entity_id": self.entity[1]},
            )
        for name, (column, sign) in _TIMES.items():
            if (moment := getattr(self, name)) is not None:
                yield f"m.{column} {sign} {moment_sql(name)}", moment_parameters(name, moment)

    def _build_recipient_conditions(self) -> Iterator[tuple[str, dict[str, Any]]]:
        # Twice: in the database's own locale, which may be Turkish, the small letter of I may be no i; the C locale
        # knows no letters outside ASCII.
        known = sorted({spelling for address in self.recipients for spelling in spellings(address)})
        if len(known) <= _MOST_PATTERNS:
            yield (
                f"""lower({_EVERYBODY} COLLATE "C") || lower({_EVERYBODY}) LIKE ANY (%(recipients_like)s)""",
                {"recipients_like": [_containing(one) for one in known]},
            )
        yield (
            f"""EXISTS (SELECT FROM unnest(m."to" || m.cc || m.bcc) t, {ADDRESS} a
                WHERE lower(a COLLATE "C") = ANY (%(recipients)s) OR lower(a) = ANY (%(recipients)s))""",
            {"recipients": known},
        )


def addresses_in(text: str) -> list[str]:
    """What a person typed or pasted: one address in each line, or several with commas, semicolons or spaces between."""
    found: list[str] = []
    for line in filter(None, map(str.strip, text.splitlines())):
        parts = [part for part in re.split(r"[,;\s]+", line) if part]
        # Else the comma or space belongs to a name: Ayşe Yılmaz <ayse@example.com>
        several = parts and all("@" in part for part in parts) and not {'"', "<"} & set(line)
        found += parts if several else [line]
    return found


def _containing(text: str) -> str:
    """The pattern for LIKE."""
    return "%" + re.sub(r"([\\%_])", r"\\\1", text) + "%"


def moment_sql(name: str) -> str:
    """The SQL for a moment whose parameters ``moment_parameters`` makes."""
    return f"coalesce(%({name}_at)s::timestamptz, now() + %({name}_by)s::interval)"


def moment_parameters(name: str, moment: Moment | None, *, future: bool = False) -> dict[str, Any]:
    """The parameters of ``moment_sql``. A duration counts back from now, or ahead where ``future``."""
    if isinstance(moment, timedelta):
        return {f"{name}_at": None, f"{name}_by": moment if future else -moment}
    return {f"{name}_at": moment, f"{name}_by": None}


def aware(name: str, moment: Moment | None) -> None:
    """Raise ``UsageError`` for a time without a zone, or a duration below zero."""
    if isinstance(moment, datetime) and moment.tzinfo is None:
        raise UsageError(name, "it has no time zone", "Pass an aware datetime, such as datetime.now(UTC)")
    if isinstance(moment, timedelta) and moment < timedelta(0):
        raise UsageError(name, "it is below zero", "Pass a duration above zero")


def storable(name: str, text: str, *, most: int = MAX_TEXT_CHARS) -> str:
    """``text``, when PostgreSQL can hold it; else raises ``UsageError``."""
    if not text:
        raise UsageError(name, "it is empty", "Give a value or leave it out")
    if len(text) > most:
        raise UsageError(name, f"it has {len(text)} characters", f"{most} are allowed")
    if "\0" in text or any("\ud800" <= character <= "\udfff" for character in text):
        raise UsageError(name, "it holds NUL or is not valid UTF-8", "Give plain text")
    return text


def message_id(text: str) -> UUID:
    """A message's id from what a person typed or pasted. Raises ``UsageError``."""
    try:
        return UUID(text.strip())
    except ValueError:
        shown = text if len(text) <= 60 else text[:60] + "…"
        raise UsageError(
            "id", f"{shown!r} is no message id", "It looks like 0190f5c2-….: copy it from a list"
        ) from None
