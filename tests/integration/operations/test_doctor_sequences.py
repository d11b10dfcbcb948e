"""``doctor`` names sequences that are behind their tables and prints a fix."""

from typing import Any

import psycopg
import pytest

from outbox_mail import emit, enqueue
from outbox_mail.operations.doctor import Severity, sequences
from outbox_mail.operations.schema.sequences import SEQUENCE_COLUMNS

Connection = psycopg.Connection[Any]
RESET = "SELECT setval(seqrelid, 1, false) FROM pg_sequence"
RECORD_ATTEMPT = """INSERT INTO email_attempts (message_id, claim, error_class, error_code, error_message)
    SELECT id, 1, 'transient', 'timeout', '' FROM email_messages"""


def test_every_sequence_is_checked(connection: Connection) -> None:
    assert {name for (name,) in connection.execute("SELECT sequencename FROM pg_sequences")} == set(SEQUENCE_COLUMNS)


def test_printed_fix_repairs_the_named_sequences(connection: Connection, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sequences, "_SAMPLE_ROWS", 0)  # Waiting rows must be found outside the sample.
    enqueue(connection, to="ada@example.com", template="HELLO", ordering_key="ada")
    emit(connection, "order.placed", {}, entity=("order", 42))
    connection.execute(RECORD_ATTEMPT)
    assert sequences.check_sequences(connection).level is Severity.OK
    connection.execute(RESET)

    check = sequences.check_sequences(connection)

    assert check.level is Severity.PROBLEM
    named = {name for name in SEQUENCE_COLUMNS if name in check.found}
    assert named == {"outbox_turns_seq_seq", "email_attempts_id_seq", "outbox_events_position_seq"}
    fix = check.advice.partition("run: ")[2].encode()
    connection.execute(fix)
    assert sequences.check_sequences(connection).level is Severity.OK
    connection.execute(RECORD_ATTEMPT)

    connection.execute("SELECT setval('outbox_turns_seq_seq', 50)")
    connection.execute(fix)
    assert connection.execute("SELECT nextval('outbox_turns_seq_seq') > 50").fetchone() == (True,)
