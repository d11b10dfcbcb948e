"""The check after an erasure finds an address however it is written, and ignores other people's addresses."""

import base64
import json
from collections.abc import Iterator
from typing import Any

import psycopg
import pytest

from outbox_mail import enqueue
from outbox_mail.operations.privacy.final_check import Occurrence, find_occurrences
from tests.support.logins import build_role_url

Connection = psycopg.Connection[Any]
ADA = "ada@bücher.example"
_MIME = "Content-Type: text/plain; charset={}\nContent-Transfer-Encoding: {}\n\n{}"

_REPORTED = [
    f"请联系{ADA}谢谢",
    f"ติดต่อ{ADA}ครับ",
    f"{ADA}으로",
    "ADA@BÜCHER.EXAMPLE",
    "ada@xn--bcher-kva.example",
    "ada@bu\u0308cher.example",
    "?next=%253Fto%253Dada%2540b%25C3%25BCcher.example",
    "?q=write+to+ada%40b%C3%BCcher.example",
    "&#97;&#x64;a&commat;b&uuml;cher.example",
    json.dumps(json.dumps(f"Hello\n{ADA}")),
    f"100%{ADA}",
    "%61%64%61%40b%C3%BCcher.example",
    "\\u0041da@bücher.example",
    f"'{ADA}'",
    f"{ADA}.pdf",
    f"Write to {ADA}.Thanks",
    f"b'{ADA}'",
    f"=?utf-8?b?{base64.b64encode(ADA.encode()).decode()}?=",
    _MIME.format("utf-16", "base64", base64.encodebytes(f"Ask {ADA}".encode("utf-16")).decode()),
    _MIME.format("iso-8859-1", "quoted-printable", "Ask a=\nda@b=FCcher.example"),
]
_IGNORED = [
    *(f"Ask {prefix}{ADA} today" for prefix in ("n", "é", "7", "x.", "o'", "mary-", "sales&", "sales&amp;", "o&#39;")),
    *(f"Ask {ADA}{suffix} today" for suffix in ("s", ".org", "-shop.org", "%2Eorg")),
    "ada@bucher.example",
    _MIME.format("utf-8", "quoted-printable", "Ask x.=\nada@xn--bcher-kva.example"),
]


@pytest.fixture
def console(database_url: str) -> Iterator[Connection]:
    with psycopg.connect(build_role_url("console", database_url), autocommit=True) as connection:
        yield connection


def _enqueue(connection: Connection, **options: Any) -> Any:
    with connection.transaction():
        return enqueue(connection, **{"template": "ORDER", "to": "shop@example.com", **options})


def test_address_is_found_in_any_encoding_but_not_inside_another_address(
    connection: Connection, console: Connection
) -> None:
    texts = {_enqueue(connection, parameters={"note": [text]}): text for text in _REPORTED + _IGNORED}
    texts[_enqueue(connection, parameters={ADA: 1})] = "key"

    found = find_occurrences(console, ADA)

    assert {(each.table, each.column) for each in found} == {("email_messages", "parameters")}
    assert {texts[each.id] for each in found} == {*_REPORTED, "key"}


def test_ambiguous_identifier_is_reported_unless_it_is_a_known_address(
    connection: Connection, console: Connection
) -> None:
    ambiguous = _enqueue(connection, entity=("user", f"user-{ADA}"))
    _enqueue(connection, to=f"mary-{ADA}", idempotency_key=f"welcome-mary-{ADA}")
    _enqueue(connection, to=f"sales={ADA}", parameters={"note": f"Sent to sales={ADA}"})

    assert find_occurrences(console, ADA) == [Occurrence("email_messages", ambiguous, "entity_id")]


def test_display_name_is_read_as_text(connection: Connection, console: Connection) -> None:
    id_ = _enqueue(connection, to=f"\"'{ADA}' via List\" <list@example.com>")

    assert find_occurrences(console, ADA) == [Occurrence("email_messages", id_, "to")]


def test_stray_punctuation_does_not_make_another_address(connection: Connection, console: Connection) -> None:
    for address in (f"'{ADA}'", f"{ADA}."):
        connection.execute("INSERT INTO email_suppressions VALUES (%s, 'complaint', 'ses')", [address])

    assert find_occurrences(console, ADA) == [Occurrence("email_suppressions", None, "address")]


def test_columns_that_erasure_does_not_search_are_checked(connection: Connection, console: Connection) -> None:
    [(id_,)] = connection.execute(
        "INSERT INTO outbox_journal VALUES (DEFAULT, now(), 'mail', 'cancel', %s, '') RETURNING id", [ADA]
    )

    assert find_occurrences(console, ADA) == [Occurrence("outbox_journal", id_, "done_by")]
