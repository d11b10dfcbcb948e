"""Decide which emails and events are a person's own, and which ones only an operator can assign.

A customer and the colleague who packs her order look alike in the database: each receives an email about the order,
and either may be named in its events. A link like that only makes a record a candidate. It never erases anything.
"""

from __future__ import annotations

import hashlib
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final
from uuid import UUID

from psycopg import Connection

from outbox_mail.constants import ERASED_ADDRESS_SUFFIX
from outbox_mail.errors import UsageError
from outbox_mail.mail.feedback.model import normalize_recipient
from outbox_mail.mail.outbox import MAIL
from outbox_mail.mail.search.terms import list_address_variants
from outbox_mail.operations.filters import MessageFilter
from outbox_mail.operations.privacy.erase_events import find_failure_events
from outbox_mail.operations.privacy.erasure import find_messages_to_erase
from outbox_mail.operations.privacy.mentions import Mention, begin_unlimited_transaction
from outbox_mail.text import format_quantity

Entity = tuple[str, str]

ALL: Final = "all"
NONE: Final = "none"

# Only this many of an entity's emails, and of its events, are read to describe it.
_MAX_RECORDS: Final = 1000

_OF_ENTITIES: Final = "(entity_type, entity_id) IN (SELECT * FROM unnest(%(types)s::text[], %(entity_ids)s::text[]))"
_EMAILS: Final = f"""(
    SELECT id, entity_type, entity_id, template, "to", cc || bcc AS copied FROM {MAIL.table}
    UNION ALL SELECT id, entity_type, entity_id, template, "to", cc || bcc FROM {MAIL.archive}) m"""
_POSITION: Final = "row_number() OVER (PARTITION BY entity_type, entity_id ORDER BY id)"
_EMAILS_SQL: Final = f"""
    SELECT id, entity_type, entity_id, template, "to", copied
    FROM (SELECT *, {_POSITION} AS number FROM {_EMAILS} WHERE {{condition}}) m WHERE number <= %(limit)s"""
# The outbox's own events about bounces hold nothing personal but the address, which erasure replaces anyway.
_EVENTS_SQL: Final = rf"""
    SELECT id, entity_type, entity_id, type, related_entities,
        ARRAY(SELECT (regexp_matches(left(data::text, 65536), '[\w.+-]+@[\w.-]+\w', 'g'))[1])
    FROM (SELECT *, {_POSITION} AS number FROM outbox_events
        WHERE {{condition}} AND data IS NOT NULL AND type NOT IN ('mail.bounced', 'mail.complained')) e
    WHERE number <= %(limit)s"""


@dataclass(frozen=True, slots=True)
class Candidate:
    """An entity or a single record that is linked to the person, but may be someone else's."""

    name: str
    """The entity as ``type:id``, or the id of the email or event."""
    description: str
    others: Sequence[str] = ()
    """The addresses and entities of the other people who are known to be involved."""
    may_be_shared: bool = False
    """Whether it is large or involves several other people, like a campaign. It can only be chosen by name."""

    @property
    def warning(self) -> str:
        """The text that shows who else is involved, or an empty string."""
        if not self.others:
            return ""
        return f"Also involves {_abbreviate(self.others)}"

    @property
    def key(self) -> str:
        """An alternative to the name for use in URLs, because an entity's id may be personal data."""
        return hashlib.sha256(self.name.encode()).hexdigest()[:12]


@dataclass(frozen=True, slots=True)
class Ownership:
    """The records that are a person's own, based on the evidence and on the operator's choice."""

    entities: Sequence[Entity]
    emails: Sequence[UUID]
    events: Sequence[UUID]
    remote_id_rows: Sequence[UUID]
    received: Sequence[UUID]
    """Other people's emails of which the person is one recipient."""
    copied: Collection[UUID]
    """Those of ``received`` that have the person only in Cc or Bcc."""
    addressed: Collection[UUID]
    """The emails whose only To recipient is the person. They may have other recipients in Cc or Bcc."""
    candidates: Sequence[Candidate]
    chosen: Collection[str] | None
    """The names that the operator assigned to the person, or None if no choice was made."""
    kept: int
    """The number of candidates that the operator's choice leaves in place."""

    @property
    def undecided(self) -> Sequence[Candidate]:
        """The candidates that still need the operator's choice."""
        if self.chosen is None:
            return self.candidates
        return []


@dataclass(frozen=True, slots=True, kw_only=True)
class _Record:
    """The parts of an email or event that show whose it is."""

    id: UUID
    is_email: bool
    entity: Entity | None
    kind: str
    """The template or event type."""
    others: frozenset[str]
    """The other people's addresses in an email's To field, or in an event's data."""
    copied_others: frozenset[str] = frozenset()
    """The other people's addresses in an email's Cc and Bcc fields."""
    is_addressee: bool = False
    """Whether the person is in the To field, or is the only recipient."""
    related: frozenset[Entity] = frozenset()

    @property
    def is_own_email(self) -> bool:
        return self.is_addressee and not self.others and not self.copied_others


def is_same_mailbox(mailbox: str | None, address: str) -> bool:
    """Return whether a stored recipient, which may have a display name, is ``address``."""
    return not set(list_address_variants(address)).isdisjoint(list_address_variants(mailbox or ""))


def find_ownership(
    connection: Connection[Any],
    address: str,
    entity: Entity | None,
    mentions: Sequence[Mention],
    owns: Sequence[str] = (),
) -> Ownership:
    """Find the person's records, without changing anything.

    ``owns`` is the operator's choice: ``all``, ``none``, or the names of the candidates that are the person's. Raises
    ``UsageError`` if it contains anything else.
    """
    received = find_messages_to_erase(connection, MessageFilter(recipient=address))
    with begin_unlimited_transaction(connection):
        search = _Search(connection, address, entity, mentions, received)
        search.follow_links()
        entities, records = search.list_candidates()
        candidates = [search.build_entity_candidate(entity) for entity in entities.values()]
        candidates += [search.build_record_candidate(record) for record in records.values()]
        chosen = _resolve_choice(owns, candidates)

        owned = search.owned | {each for name, each in entities.items() if name in chosen}
        own_records = [record for name, record in records.items() if name in chosen]
        own_records += [record for record in search.direct if record.is_own_email]
        emails = _fetch_ids(connection, _EMAILS, owned) | {each.id for each in own_records if each.is_email}
        events = _fetch_ids(connection, "outbox_events", owned) | {each.id for each in own_records if not each.is_email}
        events.update(find_failure_events(connection, emails | events, owned))
        remote_id_rows = _fetch_ids(connection, "outbox_event_remote_ids", owned)
    erased = chosen | _find_erased_names(search, entities, emails, events)
    addressees = [record for record in search.direct if record.is_addressee]
    return Ownership(
        entities=sorted(owned),
        emails=sorted(emails),
        events=sorted(events),
        remote_id_rows=sorted(remote_id_rows),
        received=sorted(set(received) - emails),
        copied=set(received) - emails - {record.id for record in addressees},
        addressed={record.id for record in addressees if not record.others},
        candidates=candidates,
        chosen=chosen if owns else None,
        kept=_count_kept(candidates, erased) if owns else 0,
    )


def _find_erased_names(
    search: _Search, entities: Mapping[str, Entity], emails: set[UUID], events: set[UUID]
) -> set[str]:
    """Return the names that have nothing left to keep. The same email can be chosen by its id or through its entity."""
    names = {str(id_) for id_ in emails | events}
    return names | {name for name, entity in entities.items() if _has_only_emails(search.records[entity], emails)}


def _count_kept(candidates: Iterable[Candidate], erased: set[str]) -> int:
    return len({candidate.name for candidate in candidates} - erased)


def find_entity_events(connection: Connection[Any], entities: Collection[Entity]) -> set[UUID]:
    """Return the ids of all events of the given entities."""
    return _fetch_ids(connection, "outbox_events", entities)


class _Search:
    """Follows the links from an address to entities, and lists those that need the operator's choice."""

    def __init__(
        self,
        connection: Connection[Any],
        address: str,
        entity: Entity | None,
        mentions: Sequence[Mention],
        received: Sequence[UUID],
    ) -> None:
        self._connection = connection
        self._address = address
        self.owned: set[Entity] = {entity} if entity else set()
        self.records: dict[Entity, list[_Record]] = {}
        """The records of each linked entity."""
        self._named_by: dict[Entity, set[str]] = defaultdict(set)
        """The entities that name a linked one in ``after``, but are not linked to the person themselves."""

        in_entity_id = [each.id for each in mentions if each.table == "outbox_events" and "entity_id" in each.columns]
        query = "SELECT entity_type, entity_id FROM outbox_events WHERE id = ANY (%s)"
        self.owned.update(connection.execute(query, [in_entity_id]))
        self._person_types = {type_ for type_, _ in self.owned}

        tables = (MAIL.table, MAIL.archive, "outbox_events")
        mentioned = {each.id for each in mentions if each.table in tables} - set(received)
        found = self._load_records("id = ANY (%(ids)s)", {"ids": [*mentioned, *received]})
        # An email on which the person was only copied is its addressee's.
        self.direct = [record for record in found if record.is_addressee or record.id in mentioned]
        """The records that are addressed to the person, contain the address or name one of the person's entities."""

    def follow_links(self) -> None:
        """Find the linked entities."""
        direct_ids = {record.id for record in self.direct}
        self.direct += [record for record in self._load_dependents(self.owned) if record.id not in direct_ids]
        entities = self._add_entities(record.entity for record in self.direct)
        # Add the entities that name a linked one, such as an order's parcel.
        while entities:
            entities = self._add_entities(record.entity for record in self._load_dependents(entities))
        self._add_related_entities()

    def list_candidates(self) -> tuple[dict[str, Entity], dict[str, _Record]]:
        """Return the entities and the single records that need the operator's choice, by name."""
        entities = {
            _format_entity(entity): entity
            for entity in sorted(self.records)
            if not all(record.is_own_email for record in self.records[entity])
        }
        # The person's part of a shop or a campaign can be chosen without the rest.
        shared = {entity for entity in entities.values() if self.build_entity_candidate(entity).may_be_shared}
        records = {
            str(record.id): record
            for record in sorted(self.direct, key=lambda record: record.id)
            if not record.is_own_email and (record.entity is None or record.entity in shared)
        }
        return entities, records

    def build_entity_candidate(self, entity: Entity) -> Candidate:
        """Describe a linked entity and the other people in it."""
        name, records = _format_entity(entity), self.records[entity]
        others = self._named_by[entity].union(*map(self._list_other_people, records))
        if entity[0] in self._person_types:
            others.add(name)
        description = _describe(records)
        is_large = len(records) >= _MAX_RECORDS
        if is_large:
            description = f"at least {description}"
        return Candidate(name, description, sorted(others), may_be_shared=is_large or len(others) > 1)

    def build_record_candidate(self, record: _Record) -> Candidate:
        """Describe a single email or event and the other people in it."""
        return Candidate(str(record.id), _describe([record]), sorted(self._list_other_people(record)))

    def _add_related_entities(self) -> None:
        """Add the entities that a linked one names, such as an order's customer."""
        related = self._add_entities(
            each for records in self.records.values() for record in records for each in record.related
        )
        for record in self._load_dependents(related):
            if record.entity and record.entity not in self.records and record.entity not in self.owned:
                for entity in record.related & related:
                    self._named_by[entity].add(_format_entity(record.entity))

    def _list_other_people(self, record: _Record) -> set[str]:
        entities = {_format_entity(each) for each in record.related - self.owned if each[0] in self._person_types}
        return entities | record.others | record.copied_others

    def _add_entities(self, entities: Iterable[Entity | None]) -> set[Entity]:
        """Load the records of the entities that are not known yet, and return those entities."""
        new = {entity for entity in entities if entity} - self.records.keys() - self.owned
        if not new:
            return new
        found = defaultdict(list)
        for record in self._load_records(_OF_ENTITIES, _build_entity_parameters(new), limit=_MAX_RECORDS):
            found[record.entity].append(record)
        self.records.update({entity: found[entity] for entity in new})
        return new

    def _load_dependents(self, entities: Collection[Entity]) -> list[_Record]:
        """Return the events that were emitted with one of the entities in ``after``."""
        if not entities:
            return []
        names = [_format_entity(entity) for entity in entities]
        condition = "EXISTS (SELECT FROM unnest(related_entities) name WHERE name = ANY (%(names)s))"
        return self._load_events(f"related_entities IS NOT NULL AND {condition}", {"names": names, "limit": 2**31})

    def _load_records(self, condition: str, parameters: Mapping[str, object], limit: int = 2**31) -> list[_Record]:
        """Return the emails and events that match ``condition``, up to ``limit`` of either for each entity."""
        parameters = {**parameters, "limit": limit}
        return self._load_emails(condition, parameters) + self._load_events(condition, parameters)

    def _load_emails(self, condition: str, parameters: Mapping[str, object]) -> list[_Record]:
        records = []
        rows = self._connection.execute(_EMAILS_SQL.format(condition=condition), parameters)
        for id_, entity_type, entity_id, template, to, copied in rows:
            others = self._select_others(to)
            is_addressee = any(is_same_mailbox(mailbox, self._address) for mailbox in to)
            if not any(to):
                others = self._select_others(copied)
                is_addressee = not others
            entity = (entity_type, entity_id) if entity_type is not None else None
            records.append(
                _Record(
                    id=id_,
                    is_email=True,
                    entity=entity,
                    kind=template,
                    others=others,
                    copied_others=self._select_others(copied),
                    is_addressee=is_addressee,
                )
            )
        return records

    def _load_events(self, condition: str, parameters: Mapping[str, object]) -> list[_Record]:
        rows = self._connection.execute(_EVENTS_SQL.format(condition=condition), parameters)
        return [
            _Record(
                id=id_,
                is_email=False,
                entity=(entity_type, entity_id),
                kind=type_,
                others=self._select_others(addresses),
                related=frozenset(name.partition(":")[::2] for name in related or ()),
            )
            for id_, entity_type, entity_id, type_, related, addresses in rows
        ]

    def _select_others(self, mailboxes: Iterable[str | None]) -> frozenset[str]:
        return frozenset(
            normalize_recipient(mailbox)
            for mailbox in mailboxes
            if mailbox and not mailbox.endswith(ERASED_ADDRESS_SUFFIX) and not is_same_mailbox(mailbox, self._address)
        )


def _resolve_choice(owns: Sequence[str], candidates: Sequence[Candidate]) -> set[str]:
    """Return the names of the candidates that the operator assigned to the person."""
    if NONE in owns and set(owns) != {NONE}:
        raise UsageError("--owns", "none cannot be combined with other values", "Use either none or a list of names")
    shared = [candidate.name for candidate in candidates if candidate.may_be_shared]
    if ALL in owns and shared:
        raise UsageError(
            "--owns",
            f"all would include records that may be shared with other people: {_abbreviate(shared)}",
            "Name each record that is the person's",
        )
    names: dict[str, str] = {}
    for candidate in candidates:
        names[candidate.name] = names[candidate.key] = candidate.name
    chosen: set[str] = set()
    for value in owns:
        if value == ALL:
            chosen.update(candidate.name for candidate in candidates)
        elif value in names:
            chosen.add(names[value])
        elif value != NONE:
            raise UsageError(
                "--owns", f"{value[:60]!r} is not linked to this person", "Use all, none, or a name from the preview"
            )
    return chosen


def _has_only_emails(records: Sequence[_Record], ids: Collection[UUID]) -> bool:
    """Return whether an entity with these loaded records consists only of the emails in ``ids``."""
    return len(records) < _MAX_RECORDS and all(record.id in ids for record in records)


def _describe(records: Sequence[_Record]) -> str:
    """Summarize the records of a candidate, leaving out the emails that are the person's in any case."""
    emails = [record for record in records if record.is_email and not record.is_own_email]
    events = [record for record in records if not record.is_email]
    parts = []
    if emails:
        templates = _abbreviate(email.kind for email in emails)
        parts.append(f"{format_quantity(len(emails), 'email')} ({templates})")
    if events:
        parts.append(f"{format_quantity(len(events), 'event')} ({_abbreviate(event.kind for event in events)})")
    return "; ".join(parts)


def _abbreviate(values: Iterable[str], limit: int = 3) -> str:
    distinct = sorted(set(values))
    if len(distinct) > limit:
        return f"{', '.join(distinct[:limit])} and {len(distinct) - limit:,} more"
    return ", ".join(distinct)


def _format_entity(entity: Entity) -> str:
    return ":".join(entity)


def _build_entity_parameters(entities: Collection[Entity]) -> dict[str, list[str]]:
    return {"types": [type_ for type_, _ in entities], "entity_ids": [id_ for _, id_ in entities]}


def _fetch_ids(connection: Connection[Any], source: str, entities: Collection[Entity]) -> set[UUID]:
    if not entities:
        return set()
    rows = connection.execute(f"SELECT id FROM {source} WHERE {_OF_ENTITIES}", _build_entity_parameters(entities))
    return {id_ for (id_,) in rows}
