"""The ``encrypt`` command, which encrypts stored messages after keys are added or rotated."""

from base64 import b64encode
from pathlib import Path
from typing import Any

import psycopg
import pytest

from outbox_mail import enqueue
from tests.support.commands import InProcessRunner
from tests.support.logins import build_role_url


@pytest.mark.quick
def test_encrypt_reports_counts_and_removes_secrets_without_key(
    run: InProcessRunner, connection: psycopg.Connection[Any], database_url: str, hello: Path
) -> None:
    (hello / "HELLO/template.toml").write_text('sensitive = ["name"]')
    sent, _ = (
        enqueue(connection, to="ayse@example.com", template="HELLO", parameters={"name": "s3cret"}) for _ in "12"
    )
    connection.execute("UPDATE email_messages SET status = 'SENT', claims = 1, sent_at = now() WHERE id = %s", [sent])
    given = {"OUTBOX_MAIL_TEMPLATES": str(hello), "OUTBOX_MAIL_DATABASE_URL": build_role_url("worker", database_url)}

    without_key = run("encrypt", **given)
    assert "secrets removed from 1 message" in without_key.out
    assert "OUTBOX_MAIL_PARAMETER_KEYS is not set" in without_key.out
    assert without_key.code == 1
    assert "still unencrypted in 1 message" in without_key.err
    unchanged = {"taken_out": 0, "remaining": 0, "unreadable_templates": []}
    assert run("encrypt", "--json", **given).json == {"encrypted": 0, "key": None, "unencrypted": 1, **unchanged}
    assert str(connection.execute("SELECT parameters FROM email_messages").fetchall()).count("s3cret") == 1
    given["OUTBOX_MAIL_PARAMETER_KEYS"] = f"a:{b64encode(bytes(32)).decode()}"

    assert run("encrypt", "--json", **given).json == {"encrypted": 1, "key": "a", "unencrypted": 0, **unchanged}
    assert "s3cret" not in str(connection.execute("SELECT parameters FROM email_messages").fetchall())
    assert "0 messages encrypted with key a" in run("encrypt", **given).out

    given["OUTBOX_MAIL_DATABASE_URL"] = build_role_url("relay", database_url)
    assert "Connect as a member of the role outbox_worker" in run("encrypt", **given).err


def test_encrypt_fails_while_a_message_needs_an_old_key(
    run: InProcessRunner, connection: psycopg.Connection[Any], hello: Path
) -> None:
    (hello / "HELLO/template.toml").write_text('sensitive = ["name"]')
    sending, _ = (enqueue(connection, to="ayse@example.com", template="HELLO", parameters={"name": "x"}) for _ in "12")
    old, new = (f"{id_}:{b64encode(id_.encode() * 32).decode()}" for id_ in "ab")

    def encrypt(*keys: str) -> dict[str, int]:
        done = run("encrypt", "--json", OUTBOX_MAIL_TEMPLATES=str(hello), OUTBOX_MAIL_PARAMETER_KEYS=",".join(keys))
        assert ("another key is still needed" in done.err) == bool(done.code)
        return {"code": done.code, "encrypted": done.json["encrypted"], "remaining": done.json["remaining"]}

    assert encrypt(old) == {"code": 0, "encrypted": 2, "remaining": 0}
    assert encrypt(new) == {"code": 1, "encrypted": 0, "remaining": 2}
    connection.execute(
        "UPDATE email_messages SET status = 'SENDING', claims = 1, locked_at = now() WHERE id = %s", [sending]
    )
    assert encrypt(new, old) == {"code": 1, "encrypted": 1, "remaining": 1}
    connection.execute("UPDATE email_messages SET status = 'PENDING', locked_at = NULL")
    assert encrypt(new, old) == {"code": 0, "encrypted": 1, "remaining": 0}


def test_encrypt_fails_if_it_leaves_plaintext(
    run: InProcessRunner, connection: psycopg.Connection[Any], hello: Path
) -> None:
    given = {"OUTBOX_MAIL_TEMPLATES": str(hello), "OUTBOX_MAIL_PARAMETER_KEYS": f"a:{b64encode(bytes(32)).decode()}"}
    enqueue(connection, to="ayse@example.com", template="HELLO", parameters={"name": "s3cret"})
    connection.execute("UPDATE email_messages SET status = 'SENDING', claims = 1, locked_at = now()")

    (hello / "HELLO/template.toml").write_text('sensitive = ["name"')
    invalid = run("encrypt", "--json", **given)
    assert invalid.code == 1
    assert invalid.json["unreadable_templates"] == ["HELLO"]
    assert "HELLO" in invalid.err

    (hello / "HELLO/template.toml").write_text('sensitive = ["name"]')
    sending = run("encrypt", **given)
    assert sending.code == 1
    assert "still unencrypted in 1 message" in sending.err

    connection.execute("UPDATE email_messages SET status = 'PENDING', locked_at = NULL")
    assert run("encrypt", **given).code == 0
