"""Sends the mails of a test as the service would, within the test's own process, into a list."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import closing
from dataclasses import replace
from operator import methodcaller
from typing import Any, Final

from outbox_mail.mail.providers.memory import MemoryProvider
from outbox_mail.outbox.signals import Signals
from outbox_mail.runtime.wiring import build_email_delivery
from outbox_mail.testing.inbox.received import Received
from outbox_mail.testing.recorder import MAILS, Outcome, Record, Written

# pytest shows the test's own line, and what the error says.
__tracebackhide__ = methodcaller("errisinstance", AssertionError)


class Arriving:
    """Call it to have the mails sent."""

    def __init__(self, record: Record, settings: Mapping[str, Any]) -> None:
        self._record, self._settings = record, settings
        self._provider: Final = MemoryProvider()

    def __call__(self) -> list[Received]:
        """Send what this test has committed and what is due, and return all mails that arrived so far.

        Claim, template, composing and the row's status are the service's own; only the provider is a list. Fails the
        test if a mail could not be sent, or waits in a transaction that is still open.
        """
        looks = [look for look in self._record.look(MAILS) if not look.written.repeats]
        if waiting := [_named(look.written) for look in looks if look.outcome is Outcome.OPEN]:
            raise AssertionError(
                f"Not committed yet: {', '.join(waiting)}. A mail leaves after the commit. If your tests run in "
                "transactions that are rolled back, use the fixture outbox, or have this test commit."
            )
        committed = [look.written for look in looks if look.outcome is Outcome.COMMITTED]
        for url in dict.fromkeys(written.database_url for written in committed):
            self._send([written for written in committed if written.database_url == url])
        return [
            Received(number, mail.envelope_sender, mail.recipients, mail.data)
            for number, mail in enumerate(self._provider.sent, start=1)
        ]

    def _send(self, written: list[Written]) -> None:
        delivery = build_email_delivery(written[0].settings(self._settings), Signals(), process="test")
        dispatch = replace(delivery.dispatch, providers=dict.fromkeys(delivery.dispatch.providers, self._provider))
        delivery = replace(delivery, dispatch=dispatch)
        with closing(delivery.database):
            for each in written:
                delivery.deliver(each.id)
            with delivery.database.connection() as connection:
                failed = connection.execute(
                    """SELECT id, status, error_code, error_message FROM email_messages
                        WHERE id = ANY (%s) AND status <> 'SENT' AND error_code IS NOT NULL""",
                    [[each.id for each in written]],
                ).fetchall()
        if failed:
            named = {each.id: _named(each) for each in written}
            raise AssertionError(
                "\n".join(f"{named[id_]} is {status}, {code}: {message}" for id_, status, code, message in failed)
            )


def _named(written: Written) -> str:
    return f"{written.row['template']} to {', '.join(written.row['to'])}"
