"""What a test sees of the outbox: the mails and events that the tested code asked for."""

from __future__ import annotations

import json
import reprlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property, partial
from operator import methodcaller
from typing import Any, Final, TypeVar
from uuid import UUID

import psycopg

from outbox_mail.mail.addresses import parse_mailbox
from outbox_mail.mail.addresses.canonical import Address, normalize_mailboxes
from outbox_mail.mail.compose.content import RenderedContent
from outbox_mail.mail.secrets.keys import load_producer_keys
from outbox_mail.mail.secrets.stored_parameters import decrypt_parameters, get_secret_names
from outbox_mail.mail.templates import Templates
from outbox_mail.mail.templates.database_source import DatabaseSource
from outbox_mail.mail.templates.names import PRERENDERED
from outbox_mail.mail.templates.sources import open_sources
from outbox_mail.outbox.write.json_object import encode_json_object
from outbox_mail.testing.enqueued import of_ready_made
from outbox_mail.testing.recorder import EVENTS, MAILS, Look, Outcome, Record, Written

# pytest shows the test's own line, and what the error says.
__tracebackhide__ = methodcaller("errisinstance", AssertionError)
_SHORT: Final = reprlib.Repr()
_SHORT.maxdict, _SHORT.maxstring, _SHORT.maxother = 20, 100, 100
_GONE: Final = Outcome.ROLLED_BACK
_WORDS: Final = {Outcome.COMMITTED: "", Outcome.OPEN: "not committed", _GONE: "rolled back"}


@dataclass(frozen=True)
class Asked:
    """What mails and events have in common."""

    written: Written
    outcome: Outcome

    @property
    def row(self) -> Mapping[str, Any]:
        """All columns as they were written, times as text."""
        return self.written.row

    @property
    def id(self) -> UUID:
        """What the call returned."""
        return self.written.id

    @property
    def committed(self) -> bool:
        """Whether the transaction was committed when the test asked the fixture for this."""
        return self.outcome is Outcome.COMMITTED

    @property
    def entity(self) -> tuple[str, str] | None:
        """The business entity, as (type, id). An id that was a number is text here."""
        return (self.row["entity_type"], self.row["entity_id"]) if self.row["entity_type"] else None

    @property
    def idempotency_key(self) -> str | None:
        """As it was given."""
        key: str | None = self.row["idempotency_key"]
        return key

    def _described(self, *words: str) -> str:
        more = (
            self.entity and f"entity {' '.join(self.entity)}",
            self.idempotency_key and f"key {self.idempotency_key}",
            _WORDS[self.outcome],
        )
        return f"<{', '.join(filter(None, (*words, *more)))}>"


@dataclass(frozen=True, repr=False)
class AskedMail(Asked):
    """A mail that was asked for."""

    settings: Mapping[str, Any] = field(compare=False)

    @property
    def template(self) -> str:
        """Its name."""
        return str(self.row["template"])

    @property
    def to(self) -> Sequence[str]:
        """``ayse@example.com`` or ``Ayşe <ayse@example.com>``; ``row`` has cc and bcc."""
        to: list[str] = self.row["to"]
        return to

    @property
    def parameters(self) -> Mapping[str, Any]:
        """JSON values by name, the secret ones, too."""
        parameters: dict[str, Any] = self.row["parameters"]
        return (
            decrypt_parameters(self.row["id"], parameters, load_producer_keys())
            if get_secret_names(parameters)
            else parameters
        )

    @cached_property
    def content(self) -> RenderedContent:
        """What a worker would make of it. Raises ``TemplateError`` where the mail would end FAILED."""
        if self.template == PRERENDERED:
            return of_ready_made(self.parameters)
        settings = self.written.settings(self.settings)
        stored = DatabaseSource(partial(psycopg.connect, self.written.database_url, autocommit=True))
        templates = Templates(open_sources(settings.templates, stored), default_locale=settings.default_locale)
        return templates.render(
            self.template, self.parameters, locale=self.row["locale"], schema_version=self.row["schema_version"]
        )

    @property
    def subject(self) -> str:
        """Rendered."""
        return self.content.subject

    @property
    def text(self) -> str:
        """The rendered plain text; empty if the template has none."""
        return self.content.text or ""

    @property
    def html(self) -> str:
        """The rendered HTML; empty if the template has none."""
        return self.content.html or ""

    def __repr__(self) -> str:
        readers = ", ".join([*self.to, *self.row["cc"], *self.row["bcc"]])
        return self._described(f"{self.template} to {readers}", f"parameters {_SHORT.repr(self.parameters)}")


@dataclass(frozen=True, repr=False)
class AskedEvent(Asked):
    """An event that was emitted."""

    @property
    def type(self) -> str:
        """What happened."""
        return str(self.row["type"])

    @property
    def data(self) -> Mapping[str, Any]:
        """JSON values by name."""
        data: dict[str, Any] = self.row["data"]
        return data

    def __repr__(self) -> str:
        return self._described(self.type, f"data {_SHORT.repr(self.data)}")


T = TypeVar("T", bound=Asked)


class AskedOutbox:
    """The mails and events of one test. What was rolled back is not among them."""

    def __init__(self, record: Record, settings: Mapping[str, Any]) -> None:
        self._record, self._settings = record, settings

    @property
    def mails(self) -> list[AskedMail]:
        """All, in the order of asking."""
        return [mail for mail in self._mails() if mail.outcome is not _GONE]

    @property
    def events(self) -> list[AskedEvent]:
        """All, in the order of their calls."""
        return [event for event in self._events() if event.outcome is not _GONE]

    def mail(
        self,
        template: str | None = None,
        *,
        to: Address | Iterable[Address] | None = None,
        parameters: Mapping[str, Any] | None = None,
        entity: tuple[str, object] | None = None,
        idempotency_key: str | None = None,
    ) -> AskedMail:
        """The one mail that fits all that is given. Fails the test if there is none, or more than one.

        ``to``: names beside the addresses don't count, nor do capitals. ``parameters``: the mail may have others, too.
        """
        wanted = {
            "template": template,
            "to": None if to is None else _addresses(normalize_mailboxes("to", to)),
            "parameters": _as_json("parameters", parameters),
            "entity": entity and _as_text(entity),
            "idempotency_key": idempotency_key,
        }
        return _only("mail", self._mails(), wanted, self._repeated(MAILS))

    def event(
        self,
        type: str | None = None,  # noqa: A002 - as in emit
        *,
        data: Mapping[str, Any] | None = None,
        entity: tuple[str, object] | None = None,
        idempotency_key: str | None = None,
    ) -> AskedEvent:
        """The one event that fits all that is given, as ``mail`` does it. ``data``: the event may have more."""
        wanted = {
            "type": type,
            "data": _as_json("data", data),
            "entity": entity and _as_text(entity),
            "idempotency_key": idempotency_key,
        }
        return _only("event", self._events(), wanted, self._repeated(EVENTS))

    def _looks(self, table: str, *, repeats: bool = False) -> list[Look]:
        return [look for look in self._record.look(table) if look.written.repeats is repeats]

    def _mails(self) -> list[AskedMail]:
        return [AskedMail(look.written, look.outcome, self._settings) for look in self._looks(MAILS)]

    def _events(self) -> list[AskedEvent]:
        return [AskedEvent(look.written, look.outcome) for look in self._looks(EVENTS)]

    def _repeated(self, table: str) -> list[str]:
        return [str(look.written.row["idempotency_key"]) for look in self._looks(table, repeats=True)]


def _only(what: str, asked: Sequence[T], wanted: Mapping[str, Any], repeated: Sequence[str]) -> T:
    given = {name: value for name, value in wanted.items() if value is not None}
    others = [[name for name, value in given.items() if not _fits(each, name, value)] for each in asked]
    found = [each for each, other in zip(asked, others, strict=True) if not other and each.outcome is not _GONE]
    if len(found) == 1:
        return found[0]
    if given:
        what += f" with {', '.join(f'{name} {_shown(value)}' for name, value in given.items())}"
    if found:
        lines = [f"There are {len(found)}, and one was expected: {what}", *(f"  {each}" for each in found)]
    else:
        lines = [f"There is no {what}. This test asked for{':' if asked else ' none.'}"]
        for each, other in zip(asked, others, strict=True):
            lines.append(f"  {each} (other {', '.join(other)})" if other else f"  {each}")
    lines += [f"  Nothing was written for the idempotency key {key}: an earlier row has it" for key in repeated]
    raise AssertionError("\n".join(lines))


def _shown(value: Any) -> str:
    if isinstance(value, set):
        return ", ".join(sorted(value))
    return " ".join(value) if isinstance(value, tuple) else str(value)


def _fits(asked: Asked, name: str, value: Any) -> bool:
    there = getattr(asked, name)
    if name == "to":
        return bool(value <= _addresses(there))
    if isinstance(value, Mapping):
        return all(key in there and there[key] == part for key, part in value.items())
    return bool(there == value)


def _addresses(mailboxes: Iterable[str]) -> set[str]:
    return {parse_mailbox(mailbox).envelope.lower() for mailbox in mailboxes}


def _as_text(entity: tuple[str, object]) -> tuple[str, str]:
    return entity[0], str(entity[1])


def _as_json(name: str, values: Mapping[str, Any] | None) -> dict[str, Any] | None:
    """``values`` as a row has them."""
    return None if values is None else json.loads(encode_json_object(name, values))
