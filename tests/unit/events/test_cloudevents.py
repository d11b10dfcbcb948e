"""Encoding and decoding of events as CloudEvents."""

import json
from dataclasses import replace
from datetime import UTC, datetime, timedelta, timezone
from typing import Any
from uuid import UUID

import pytest
from hypothesis import given
from hypothesis import strategies as st

from outbox_mail.errors import EventFormatError
from outbox_mail.events.cloudevents import parse_cloudevent, serialize_cloudevent
from outbox_mail.events.event import OutgoingEvent

EVENT = OutgoingEvent(
    id=UUID("01890a5d-ac96-774b-bcce-b302099a8057"),
    source="/shop",
    type="order.cancelled",
    version=2,
    entity=("order", "42"),
    sequence=3,
    occurred_at=datetime(2026, 1, 31, 15, 0, 0, 250000, timezone(timedelta(hours=3))),
    data='{"order": 42,  "total": 1e-3000, "İ": "\\u0130", "z": 1.10}',
    destination="erp",
)


def test_data_is_encoded_unchanged() -> None:
    assert serialize_cloudevent(EVENT).decode() == (
        '{"specversion":"1.0","id":"01890a5d-ac96-774b-bcce-b302099a8057","source":"/shop","type":"order.cancelled",'
        '"time":"2026-01-31T12:00:00.250000Z","subject":"order/42","partitionkey":"order/42","subjectsequence":"3",'
        '"dataschemaversion":"2","datacontenttype":"application/json","data":' + EVENT.data + "}"
    )


def test_event_round_trips() -> None:
    event = parse_cloudevent(serialize_cloudevent(EVENT))
    assert event == EVENT.to_received_event()
    assert event.occurred_at == datetime(2026, 1, 31, 12, 0, 0, 250000, UTC)


def test_an_own_entity_carries_its_account() -> None:
    body = serialize_cloudevent(replace(EVENT, account="acme", owner="acme"))

    assert json.loads(body)["subject"] == "order/42"
    assert json.loads(body)["partitionkey"] == "acme/order/42"
    assert parse_cloudevent(body).account == "acme"


def test_a_plain_account_changes_no_byte() -> None:
    assert serialize_cloudevent(replace(EVENT, account="acme")) == serialize_cloudevent(EVENT)


_part = st.text(st.characters(exclude_categories=["Cs"]), min_size=1)


@given(type_=_part, id_=_part)
def test_any_entity_round_trips(type_: str, id_: str) -> None:
    assert parse_cloudevent(serialize_cloudevent(replace(EVENT, entity=(type_, id_)))).entity == (type_, id_)


@pytest.mark.parametrize(
    ("attribute", "value", "words"),
    [
        ("specversion", "0.3", "must be 1.0"),
        ("id", None, "required"),
        ("id", 7, "string"),
        ("source", "", "string"),
        ("type", None, "required"),
        ("time", "yesterday", "RFC 3339"),
        ("time", "2026-01-31T12:00:00", "offset"),
        ("subject", "order", "one slash"),
        ("subject", "order/4/2", "one slash"),
        ("subjectsequence", "0", "positive integer"),
        ("subjectsequence", 3, "string"),
        ("dataschemaversion", "9" * 5000, "positive integer"),
        ("datacontenttype", "application/xml", "JSON"),
    ],
)
def test_invalid_attribute_is_reported(attribute: str, value: Any, words: str) -> None:
    body = json.dumps(json.loads(serialize_cloudevent(EVENT)) | {attribute: value}).encode()
    with pytest.raises(EventFormatError, match=words) as caught:
        parse_cloudevent(body)
    assert caught.value.attribute == attribute


@pytest.mark.parametrize("body", [b"", b"[]", b"\xff", b"[" * 100_000, b'{"specversion": "1.0"}'])
def test_invalid_body_is_rejected(body: bytes) -> None:
    with pytest.raises(EventFormatError):
        parse_cloudevent(body)


def test_null_data_is_valid() -> None:
    assert parse_cloudevent(serialize_cloudevent(replace(EVENT, data="null"))).data is None
