"""Channel configurations for a relay, and the outages that it reports."""

from __future__ import annotations

from typing import Any, Final

from outbox_mail.constants import DELIVER_TASK, QUEUES, Priority
from outbox_mail.mail.outbox import MAIL
from outbox_mail.outbox.signals import DatabaseUnavailable
from relay.broker import ChannelConfig
from tests.contract.outbox.channels import NOTES

MAIL_FEED: Final = ChannelConfig(MAIL, DELIVER_TASK, QUEUES)
NOTES_FEED: Final = ChannelConfig(NOTES, "notes.deliver", {priority: f"notes.{priority.name}" for priority in Priority})


def outages(running: Any) -> list[DatabaseUnavailable]:
    return [signal for signal in running.signals if isinstance(signal, DatabaseUnavailable)]
