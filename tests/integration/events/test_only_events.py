"""A service that sends events alone names its destinations, and nothing of mail."""

from __future__ import annotations

import pytest

from outbox_mail import enqueue
from tests.integration.events.conftest import Flow

OF_MAIL = ("OUTBOX_MAIL_PROVIDER_URL", "OUTBOX_MAIL_TEMPLATES")


@pytest.mark.parametrize("alone", [False, True])
def test_without_a_provider_events_go_and_mail_is_left_to_others(flow: Flow, alone: bool) -> None:
    flow.destinations(erp={})
    mail = {name: flow.deployment.environment.pop(name) for name in OF_MAIL}
    command = ["relay.standalone"] if alone else ["celery", "-A", "tasks", "worker"]
    if not alone:
        flow.deployment.relay()
    only_events = flow.deployment.start(*command)
    with flow.connected() as connection:
        enqueue(connection, to="a@example.com", template="HELLO", parameters={"name": "x"})
    flow.emit(entities=5)

    flow.deployment.until(lambda: flow.all_accepted("erp"))
    assert flow.deployment.query("SELECT status, claims FROM email_messages") == [("PENDING", 0)]
    assert flow.deployment.log(only_events).count("mail_is_left_alone") == 1

    flow.deployment.start(*command, **mail)
    flow.deployment.until(flow.deployment.all_sent(1))
