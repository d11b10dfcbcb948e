"""Filtering, paginating and fetching messages."""

import base64
import json
from collections.abc import Callable
from datetime import datetime, timedelta
from typing import Any
from uuid import UUID, uuid4

import psycopg
import pytest

from outbox_mail.errors import NotFoundError, OutboxMailError, UsageError
from outbox_mail.mail.search.indexer import update_search_index
from outbox_mail.mail.tables import email_messages
from outbox_mail.operations.filters import MessageFilter, parse_message_id
from outbox_mail.operations.messages import queries
from outbox_mail.operations.messages.queries import HIDDEN, fetch_message, list_messages
from outbox_mail.operations.messages.timeline import build_timeline
from outbox_mail.outbox.db.pool import Database
from outbox_mail.outbox.signals import Signals
from outbox_mail.outbox.status import Status

Connection = psycopg.Connection[Any]
Make = Callable[..., UUID]


def fetch_ids(connection: Connection, wanted: MessageFilter | None = None, **options: Any) -> list[UUID]:
    return [row["id"] for row in list_messages(connection, wanted, **options).messages]


def fetch_all_pages(connection: Connection, wanted: MessageFilter | None, limit: int) -> list[UUID]:
    found: list[UUID] = []
    after = None
    while True:
        page = list_messages(connection, wanted, limit=limit, after=after)
        found += [row["id"] for row in page.messages]
        if page.next is None:
            return found
        assert len(page.messages) == limit
        after = page.next


@pytest.mark.quick
def test_each_filter_selects_only_matching_messages(connection: Connection, make_message: Make) -> None:
    ayse = make_message(template="ORDER", tags=("vip",), entity=("order", "42"), ordering_key="k")
    fatma = make_message("FAILED", template="CODE", to="Fatma <FATMA@Example.com>", code="smtp_550")
    copied = make_message(to="x@example.com", bcc=("Fatma <fatma@example.com>",))

    assert fetch_ids(connection, MessageFilter(kind="CODE")) == [fatma]
    assert fetch_ids(connection, MessageFilter(tag="vip")) == [ayse]
    assert fetch_ids(connection, MessageFilter(entity=("order", "42"))) == [ayse]
    assert fetch_ids(connection, MessageFilter(ordering_key="k")) == [ayse]
    assert fetch_ids(connection, MessageFilter(error_code="smtp_550")) == [fatma]
    assert set(fetch_ids(connection, MessageFilter(recipient="fatma@EXAMPLE.com"))) == {fatma, copied}
    assert fetch_ids(connection, MessageFilter(recipient="atma@example.com")) == []
    assert fetch_ids(connection, MessageFilter(recipient="%@example.com")) == []
    assert fetch_ids(connection, MessageFilter(status=Status.FAILED)) == [fatma]
    assert fetch_ids(connection, MessageFilter(status=Status.PENDING, kind="CODE")) == []


def test_age_filters_use_database_clock(connection: Connection, make_message: Make) -> None:
    old, new = make_message(), make_message()
    connection.execute("UPDATE email_messages SET created_at = now() - interval '3 hours' WHERE id = %s", [old])

    assert fetch_ids(connection, MessageFilter(created_since=timedelta(hours=2))) == [new]
    assert fetch_ids(connection, MessageFilter(created_until=timedelta(hours=2))) == [old]
    with pytest.raises(UsageError, match="time zone"):
        MessageFilter(created_since=datetime(2026, 1, 1))  # noqa: DTZ001


@pytest.mark.parametrize("indexed", [False, True])
def test_search_matches_partial_address_name_and_domain(
    connection: Connection, make_message: Make, indexed: bool
) -> None:
    ada = make_message(to="Ada Lovelace <ada.king@Example.com>")
    ozge = make_message(to="x@example.org", bcc=("Özge Kaya <o_kaya@münchen.example>",))
    if indexed:
        update_search_index(connection)

    for typed in (
        "ada",
        "Ada Love",
        "Lovelace, Ada",
        "king",
        "ada.king",
        "ada.king@",
        "example.c",
        "@example.com",
        "@EXAMPLE.com",
    ):
        assert fetch_ids(connection, MessageFilter(recipient=typed)) == [ada], typed
    assert fetch_ids(connection, MessageFilter(recipient=("nobody@example.com", "ada.king@example.com", "kaya"))) == [
        ozge,
        ada,
    ]
    for typed in ("özge", "Özge", "kaya", "o_kaya", "@münchen.example", "@xn--mnchen-3ya.example"):
        assert fetch_ids(connection, MessageFilter(recipient=typed)) == [ozge], typed
    for typed in ("@example", "velace", "ada.kaya", "king@example.com", "@king"):
        assert fetch_ids(connection, MessageFilter(recipient=typed)) == [], typed


def test_each_timestamp_can_be_filtered(connection: Connection, make_message: Make) -> None:
    sent, failed = make_message("SENT"), make_message("FAILED")
    make_message()

    assert fetch_ids(connection, MessageFilter(sent_since=timedelta(hours=1))) == [sent]
    assert fetch_ids(connection, MessageFilter(failed_since=timedelta(hours=1))) == [failed]
    assert fetch_ids(connection, MessageFilter(sent_until=timedelta(hours=1))) == []
    assert fetch_ids(connection, MessageFilter(status=Status.SENT, failed_since=timedelta(hours=1))) == []


@pytest.mark.parametrize("status", [None, *Status])
@pytest.mark.parametrize("limit", [1, 3, 7])
def test_pagination_handles_equal_timestamps(
    connection: Connection, make_message: Make, status: Status | None, limit: int
) -> None:
    made = {make_message(str(status or "PENDING"), priority=1 + number % 3) for number in range(7)}
    connection.execute(
        """UPDATE email_messages SET due_at = date_trunc('hour', now()),
            sent_at = date_trunc('hour', sent_at), failed_at = date_trunc('hour', failed_at)"""
    )

    found = fetch_all_pages(connection, MessageFilter(status=status), limit)

    assert len(found) == 7
    assert set(found) == made


def test_pending_filter_includes_every_wait_state(connection: Connection, make_message: Make) -> None:
    free, out, held, in_line = make_message(), make_message(), make_message(), make_message()
    connection.execute("UPDATE email_messages SET published_at = now() WHERE id = %s", [out])
    connection.execute("UPDATE email_messages SET hold_id = 7 WHERE id = %s", [held])
    connection.execute("UPDATE email_messages SET hold_id = 0 WHERE id = %s", [in_line])

    assert fetch_ids(connection, MessageFilter(status=Status.PENDING)) == [free, out, held, in_line]


def test_blocked_message_appears_on_correct_page(
    connection: Connection, make_message: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("outbox_mail.operations.messages.search._SCAN_LIMIT", 3)
    for _ in range(4):
        make_message(template="NEWS", priority=1)
    ours = [make_message(template="ORDER", priority=priority) for priority in (1, 2, 2, 2)]

    pages, after = [], None
    while not pages or after:
        page = list_messages(connection, MessageFilter(status=Status.PENDING, kind="ORDER"), limit=2, after=after)
        pages.append([message["id"] for message in page.messages])
        after = page.next

    assert pages == [ours[:2], ours[2:]]


def test_pagination_is_stable_under_inserts(connection: Connection, make_message: Make) -> None:
    first = [make_message("SENT") for _ in range(4)]
    page = list_messages(connection, MessageFilter(status=Status.SENT), limit=2)
    make_message("SENT")

    rest = fetch_ids(connection, MessageFilter(status=Status.SENT), limit=10, after=page.next)

    assert [row["id"] for row in page.messages] + rest == first[::-1]


@pytest.mark.parametrize(
    "cursor",
    [
        "",
        "x",
        "ñ",
        "a" * 10_000,
        "WyJpZCJd",
        "bnVsbA",
        "W1tbW1tb",
        "WyJpZCIsbnVsbCwieCJd",
        "eyJhIjoxfQ",
        "\x00",
        "MTIz",
    ],
)
def test_malformed_cursor_is_rejected(connection: Connection, cursor: str) -> None:
    with pytest.raises(UsageError, match="after"):
        list_messages(connection, MessageFilter(), after=cursor)


def test_cursor_with_invalid_time_is_rejected(connection: Connection) -> None:
    for place in ("not a time", "", "\ud800", "\0", "2026-01-01' OR true --", "x" * 10_000):
        made = json.dumps(["sent_at", place, str(uuid4())]).encode()
        with pytest.raises(UsageError, match="after"):
            list_messages(connection, MessageFilter(status=Status.SENT), after=base64.urlsafe_b64encode(made).decode())


def test_pagination_handles_infinite_timestamps(connection: Connection, make_message: Make) -> None:
    made = [make_message() for _ in range(6)]
    for id_, due_at in zip(
        made, ("-infinity", "-infinity", "4000-01-01 BC", "infinity", "infinity", "20000-01-01"), strict=True
    ):
        connection.execute("UPDATE email_messages SET due_at = %s WHERE id = %s", [due_at, id_])

    found = fetch_all_pages(connection, MessageFilter(status=Status.PENDING), 1)

    assert sorted(found) == sorted(made)


def test_cursor_for_other_sort_order_is_rejected(connection: Connection, make_message: Make) -> None:
    for _ in range(2):
        make_message("SENT")
    page = list_messages(connection, MessageFilter(status=Status.SENT), limit=1)
    with pytest.raises(UsageError, match="after"):
        list_messages(connection, MessageFilter(status=Status.FAILED), after=page.next)


@pytest.mark.parametrize("limit", [0, -1, 1001, 10**30])
def test_page_size_is_bounded(connection: Connection, limit: int) -> None:
    with pytest.raises(UsageError, match="limit"):
        list_messages(connection, limit=limit)


@pytest.mark.parametrize("value", ["", "a\0b", "\udcff", "x" * 1001])
@pytest.mark.parametrize(
    ("field", "name"),
    [("kind", "template"), *((name, name) for name in ("tag", "recipient", "error_code", "ordering_key"))],
)
def test_unstorable_filter_value_is_rejected(field: str, name: str, value: str) -> None:
    with pytest.raises(UsageError, match=name):
        MessageFilter(**{field: value})  # type: ignore[arg-type]


@pytest.mark.parametrize("value", ["' OR true --", "%(x)s", "%", "\\", "{}", "'; DROP TABLE email_messages; --"])
def test_filters_prevent_sql_injection(connection: Connection, make_message: Make, value: str) -> None:
    make_message()
    for field in ("kind", "tag", "error_code", "ordering_key"):
        assert fetch_ids(connection, MessageFilter(**{field: value})) == []  # type: ignore[arg-type]
    with pytest.raises(UsageError, match=r"^to: "):
        fetch_ids(connection, MessageFilter(recipient=value))


@pytest.mark.parametrize("text", ["", "x", "1", "g" * 36, "0" * 31, "\x00", "é" * 32, "'; DROP", "9" * 5000])
def test_invalid_id_gives_short_error(text: str) -> None:
    with pytest.raises(UsageError, match="id") as refused:
        parse_message_id(text)
    assert len(str(refused.value)) < 400


def test_one_message_is_shown_with_its_attempts_and_hold(connection: Connection, make_message: Make) -> None:
    id_ = make_message("FAILED", parameters={"code": 1234})

    found = fetch_message(connection, id_)

    assert found["status"] == "FAILED"
    assert found["parameters"] == {"code": HIDDEN}
    assert [(a["error_code"], a["error_class"], a["claim"]) for a in found["attempts"]] == [
        ("smtp_550", "permanent", 1)
    ]
    assert fetch_message(connection, id_, parameters=True)["parameters"] == {"code": 1234}


def test_a_message_in_the_archive_is_found_too(connection: Connection, make_message: Make) -> None:
    id_ = make_message("SENT")
    columns = ", ".join(f'"{column.name}"' for column in email_messages.columns)
    connection.execute(
        f"""WITH gone AS (DELETE FROM email_messages WHERE id = %s RETURNING *)
            INSERT INTO email_messages_archive ({columns}) SELECT {columns} FROM gone""".encode(),
        [id_],
    )

    assert fetch_message(connection, id_)["archived_at"] is not None


def test_unknown_id_raises_not_found(connection: Connection) -> None:
    with pytest.raises(NotFoundError):
        fetch_message(connection, uuid4())


def test_values_that_python_can_not_represent_do_not_hide_a_row(connection: Connection) -> None:
    deep = "[" * 3000 + "]" * 3000
    connection.execute(
        """INSERT INTO email_messages ("to", template, parameters, due_at, expires_at)
            VALUES (ARRAY['a@example.com'], 'T', %s::jsonb, '-infinity', 'infinity'),
                (ARRAY['a@example.com'], 'T', %s::jsonb, '20000-01-01', '4000-01-01 BC')""",
        [f'{{"deep": {deep}}}', f'{{"long": {"9" * 5000}}}'],
    )

    page = list_messages(connection, MessageFilter(status=Status.PENDING))

    assert len(page.messages) == 2
    for row in page.messages:
        assert fetch_message(connection, row["id"], parameters=True)["parameters"]


def test_slow_query_times_out_with_advice(
    connection: Connection, make_message: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    make_message()
    monkeypatch.setattr("outbox_mail.operations.messages.search.build_page_sql", lambda *_: "SELECT pg_sleep(3600)")
    monkeypatch.setattr(queries, "TIMEOUT_SECONDS", 0.1)

    with pytest.raises(OutboxMailError, match=r"timed out after 0\.1 s"):
        list_messages(connection)
    row = connection.execute("SHOW statement_timeout").fetchone()
    assert row == ("0",)


def test_a_message_is_shown_while_a_migration_adds_columns(
    connection: Connection, make_message: Make, database_url: str
) -> None:
    id_ = make_message("FAILED")
    database = Database(database_url, Signals(), process="test", pool_size=1, timeout_seconds=10)
    for table in ("outbox_holds", "email_attempts"):
        for column in (None, "new"):
            if column:
                connection.execute(f"ALTER TABLE {table} ADD COLUMN {column} int")
            with database.connection() as session:
                assert fetch_message(session, id_)["id"] == id_
                assert build_timeline(session, id_).events
    database.close()
