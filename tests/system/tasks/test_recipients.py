"""End-to-end delivery to several recipients: each gets one email or has a recorded failure."""

from email import message_from_bytes
from email.policy import default
from typing import Any
from uuid import UUID

import psycopg

from outbox_mail import enqueue
from tests.support.command_runner import CommandRunner
from tests.support.deployment import Deployment

Connection = psycopg.Connection[Any]
LATER = b"451 4.7.1 greylisted, come again\r\n"
FULL = b"552 5.2.2 over quota\r\n"
GONE = b"550 5.1.1 no such user here\r\n"


def sent(deployment: Deployment) -> list[tuple[str, ...]]:
    return [mail.recipients for mail in deployment.sink.accepted]


def enqueue_and_start(deployment: Deployment, connection: Connection, **message: Any) -> UUID:
    id_ = enqueue(connection, template="HELLO", parameters={"name": "x"}, **message)
    deployment.start_relay()
    deployment.start_worker()
    return id_


def show_message(deployment: Deployment, id_: UUID) -> dict[str, Any]:
    command = CommandRunner(OUTBOX_MAIL_DATABASE_URL=deployment.database_url)
    found: dict[str, Any] = command("show", str(id_), "--json").json
    return found


def test_refused_and_deferred_recipients_cause_no_duplicates(deployment: Deployment, connection: Connection) -> None:
    deployment.sink.behaviour.replies = {"gone@example.com": GONE, "later@example.com": LATER}
    # Keep deferring until the test has checked, because five attempts take only seconds.
    deployment.environment["OUTBOX_MAIL_MAX_ATTEMPTS"] = "100"
    id_ = enqueue_and_start(
        deployment,
        connection,
        to=["Ayşe <fine@example.com>", "gone@example.com"],
        cc=["Later <later@example.com>"],
        bcc=["hidden@example.com"],
    )
    deployment.wait_until(lambda: deployment.query("SELECT 1 FROM email_messages WHERE attempt_count > 0"))
    waiting = show_message(deployment, id_)
    assert waiting["status"] in {"PENDING", "SENDING"}
    assert waiting["outcomes"]["later@example.com"]["state"] == "deferred"
    deployment.sink.behaviour.replies = {"gone@example.com": GONE}
    deployment.wait_until(deployment.all_sent(1))

    assert sent(deployment) == [("fine@example.com", "hidden@example.com"), ("later@example.com",)]
    first, second = deployment.sink.accepted
    assert first.data == second.data
    mail = message_from_bytes(second.data, policy=default)
    assert str(mail["To"]) == "Ayşe <fine@example.com>, gone@example.com"
    assert str(mail["Cc"]) == "Later <later@example.com>"
    assert b"hidden" not in second.data
    found = show_message(deployment, id_)
    assert found["status"] == "SENT"
    assert found["error_code"] == "some_recipients_refused"
    assert {address: outcome["state"] for address, outcome in found["outcomes"].items()} == {
        "fine@example.com": "accepted",
        "gone@example.com": "refused",
        "later@example.com": "accepted",
        "hidden@example.com": "accepted",
    }
    assert found["outcomes"]["gone@example.com"]["code"] == "550"
    people = CommandRunner(OUTBOX_MAIL_DATABASE_URL=deployment.database_url)("show", str(id_)).out
    assert "no such user here" in people
    assert deployment.sink.violations == []


def test_deferred_recipient_fails_while_other_emails_succeed(deployment: Deployment, connection: Connection) -> None:
    deployment.sink.behaviour.replies = {"later@example.com": LATER, "full@example.com": FULL}
    deployment.environment["OUTBOX_MAIL_MAX_ATTEMPTS"] = "3"
    id_ = enqueue_and_start(deployment, connection, to=["fine@example.com", "later@example.com", "full@example.com"])

    def ends_while_others_succeed() -> bool:
        enqueue(connection, to="other@example.com", template="HELLO", parameters={"name": "x"})
        return bool(deployment.query(f"SELECT FROM email_messages WHERE id = '{id_}' AND status = 'SENT'"))

    deployment.wait_until(ends_while_others_succeed)

    assert [each for each in sent(deployment) if each != ("other@example.com",)] == [("fine@example.com",)]
    found = show_message(deployment, id_)
    assert found["error_code"] == "some_recipients_refused"
    for address, code in (("later@example.com", "451"), ("full@example.com", "552")):
        assert found["outcomes"][address]["state"] == "refused"
        assert found["outcomes"][address]["code"] == code
    assert [attempt["error_code"] for attempt in found["attempts"]][:2] == ["recipients_deferred"] * 2


def test_message_fails_when_all_recipients_are_refused(deployment: Deployment, connection: Connection) -> None:
    deployment.sink.behaviour.replies = {"gone@example.com": GONE, "away@example.com": GONE}
    id_ = enqueue_and_start(deployment, connection, to=["gone@example.com"], bcc=["away@example.com"])
    deployment.wait_until(lambda: deployment.count_by_status() == {"FAILED": 1})

    assert sent(deployment) == []
    found = show_message(deployment, id_)
    assert found["error_code"] == "recipients_refused"
    assert len(found["attempts"]) == 1
    assert set(found["outcomes"]) == {"gone@example.com", "away@example.com"}


def test_one_address_in_several_forms_and_fields_is_mailed_once(deployment: Deployment, connection: Connection) -> None:
    enqueue_and_start(
        deployment,
        connection,
        to=["ayse@örnek.example", "Ayşe <ayse@ÖRNEK.example>", "Bob <bob@example.com>"],
        cc=["Ayşe Y. <ayse@xn--rnek-4qa.example>", "bob@EXAMPLE.com"],
        bcc=["bob@example.COM", "BOB@example.com"],
    )
    deployment.wait_until(deployment.all_sent(1))

    # Only the receiving server knows whether Bob and BOB are the same mailbox.
    assert sent(deployment) == [("ayse@xn--rnek-4qa.example", "bob@example.com", "BOB@example.com")]


def test_missing_smtputf8_refuses_only_utf8_addresses(deployment: Deployment, connection: Connection) -> None:
    behaviour = deployment.sink.behaviour
    behaviour.extensions = tuple(each for each in behaviour.extensions if each != "SMTPUTF8")
    id_ = enqueue_and_start(deployment, connection, to=["fine@example.com", "Kullanıcı <kullanıcı@example.com>"])
    deployment.wait_until(deployment.all_sent(1))

    assert sent(deployment) == [("fine@example.com",)]
    found = show_message(deployment, id_)
    assert found["outcomes"]["kullanıcı@example.com"]["code"] == "smtputf8_not_supported"
    assert "SMTPUTF8. Use another address" in found["error_message"]
