"""Over HTTP, a mailing is one request, whichever thread serves it."""

from tests.support.stopped_clock import StoppedClock

PLAIN = {"to": ["ada@example.com"], "subject": "News", "text": "Hello"}


def test_request_after_a_mailing_is_not_part_of_it(api, api_connection, monkeypatch):
    StoppedClock(monkeypatch, "outbox_mail.mail.mailings")

    api("POST", "/messages", [PLAIN] * 21)
    api("POST", "/messages", PLAIN)

    marks = api_connection.execute("SELECT is_mailing FROM email_messages ORDER BY id").fetchall()
    assert marks == [(True,)] * 21 + [(None,)]
