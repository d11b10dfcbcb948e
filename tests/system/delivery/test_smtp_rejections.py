"""A backlog drains through an SMTP rate limit. The number of tries depends on how long each relay round takes."""

import pytest

from outbox_mail.testing.sink import Fault, FaultAction, SmtpStep


class Allowance(Fault):
    """Rejects every email once ``remaining`` emails have been accepted."""

    remaining = 0

    def strikes(self):
        self.remaining -= 1
        return self.remaining < 0 and super().strikes()


@pytest.mark.parametrize("backlog", [10, 40])
def test_rate_limit_costs_no_attempt_while_some_emails_get_through(harness, smtp_server, backlog):
    reply = b"450 4.7.1 Error: too much mail from 192.0.2.1\r\n"
    limit = Allowance(SmtpStep.MAIL, FaultAction.REPLY, reply, times=None)
    smtp_server.behaviour.faults.append(limit)
    for number in range(backlog):
        harness.enqueue(to=f"reader{number}@example.com")

    for _ in range(backlog):
        limit.remaining = 3
        while harness.run_relay_round():
            pass
        harness.advance_time()

    rows = harness.connection.execute("SELECT DISTINCT status, attempt_count FROM email_messages").fetchall()
    assert rows == [("SENT", 0)]
