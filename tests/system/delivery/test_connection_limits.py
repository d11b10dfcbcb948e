"""Connection and session limits in unknown wording cost no attempt, at the default concurrency."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from outbox_mail.mail.providers.registry import provider_from_url
from outbox_mail.settings import Settings
from outbox_mail.testing.sink import Fault, FaultAction, Sink, SinkBehaviour, SmtpStep

CONCURRENCY = Settings.model_fields["worker_concurrency"].default


def assert_all_sent_on_first_claim(harness, behaviour, count):
    behaviour.credentials = ("shop", "secret")
    addresses = [f"customer{number}@example.com" for number in range(count)]
    ids = [harness.enqueue(to=address) for address in addresses]
    with Sink(behaviour) as sink, closing(provider_from_url(sink.url.replace("//", "//shop:secret@"))) as provider:
        harness.use_provider(provider)
        with ThreadPoolExecutor(CONCURRENCY) as pool:
            list(pool.map(harness.deliver, ids))

    assert harness.connection.execute("SELECT DISTINCT status FROM email_messages").fetchall() == [("SENT",)]
    assert harness.connection.execute("SELECT * FROM email_attempts").fetchall() == []
    assert harness.connection.execute("SELECT * FROM outbox_holds").fetchall() == []
    assert sink.copies == dict.fromkeys(addresses, 1)
    assert sink.violations == []
    return sink


@pytest.mark.parametrize(
    ("step", "reply"),
    [
        (SmtpStep.CONNECT, b"421 sink.test Too many connected clients, try again in a moment\r\n"),
        (SmtpStep.CONNECT, b"554 Zu viele Verbindungen\r\n"),
        (SmtpStep.CONNECT, b""),
        (SmtpStep.AUTH, "432 4.3.2 Çok fazla bağlantı\r\n".encode()),
    ],
)
def test_a_connection_limit_is_detected_on_a_cold_start(harness, step, reply):
    slow_handshake = Fault(SmtpStep.EHLO, FaultAction.DELAY, seconds=0.2, times=None)
    behaviour = SinkBehaviour(connections=3, place_taken_at=step, connection_limit_reply=reply, faults=[slow_handshake])

    sink = assert_all_sent_on_first_claim(harness, behaviour, 100)

    assert 3 < sink.connections < 1.5 * CONCURRENCY


@pytest.mark.parametrize(
    ("step", "reply", "limit", "connections"),
    [
        (SmtpStep.MAIL, b"452 4.4.5 Maximum number of messages per session exceeded", 10, 3),
        (SmtpStep.MAIL, b"550 Trop de messages pour cette session", 1, None),
        (SmtpStep.RCPT, b"452 4.4.5 Sitzung beendet", 1, None),
        (SmtpStep.RCPT, b"550 Demasiados mensajes", 10, 1),
        (SmtpStep.DATA, b"451 Message limit exceeded", 1, None),
        (SmtpStep.END, b"554 Oturum doldu", 10, 3),
    ],
)
def test_a_session_limit_leads_to_a_reconnect(harness, step, reply, limit, connections):
    fault = Fault(step, FaultAction.REPLY, reply + b"\r\n", times=None)
    behaviour = SinkBehaviour(
        session_limit=(limit, fault), connections=connections, connection_limit_reply=b"421 No\r\n"
    )

    assert_all_sent_on_first_claim(harness, behaviour, 60)

    assert 0 < fault.struck <= 60 // limit
