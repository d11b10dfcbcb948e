"""A no-op destination that replaces configured destinations in a dry run."""

from dataclasses import replace

from outbox_mail.events.destinations.base import DestinationCapabilities
from outbox_mail.events.event import OutgoingEvent
from outbox_mail.outbox.deliver.provider import Deadline, SendResult


class DryRunDestination:
    """A destination that accepts every event without sending it."""

    capabilities = DestinationCapabilities()

    def __init__(self, setting: str = "OUTBOX_MAIL_DRY_RUN") -> None:
        self._setting = setting

    def send(self, event: OutgoingEvent, _deadline: Deadline) -> SendResult:
        """Report the event as accepted, and record the result code ``dry_run`` on the delivery."""
        accepted = SendResult.all_accepted(event.recipients)
        return replace(accepted, remark=f"Not delivered: {self._setting} is set", remark_code="dry_run")

    def close(self) -> None:
        """Do nothing, because a dry run opens no connections."""
