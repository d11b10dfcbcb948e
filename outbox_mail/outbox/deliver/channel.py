"""What a kind of message brings along: its table, how a row is prepared, and how it is handed to a provider."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol, runtime_checkable
from uuid import UUID

from psycopg import Connection

from outbox_mail.errors import BusyError
from outbox_mail.outbox.deliver.claimed_row import ClaimedMessage
from outbox_mail.outbox.deliver.provider import Prepared
from outbox_mail.outbox.records import Outbox


@dataclass(frozen=True, slots=True)
class Policy:
    """What holds for all messages of one kind. None: as the settings say."""

    max_attempts: int | None = None
    expires_after_seconds: float | None = None
    duplicate_rather_than_late: bool = False
    """After an unknown outcome it may go by another provider at once."""
    copies_matter: bool = True
    """After ``max_attempts`` of unknown outcome it ends FAILED, however long its provider takes nothing."""
    waits_alone: bool = True
    """While its provider says that nothing passes just now, it waits without an attempt, even if others do pass."""


@runtime_checkable
class SecretStore(Protocol):
    """An optional interface for a channel whose rows contain secrets."""

    def remove_secrets(self, connection: Connection[Any], ids: Sequence[UUID]) -> None:
        """Remove the secrets from partly delivered rows, which become SENT without ``Prepared.remains``."""


class Channel(Protocol):
    """One instance serves all threads of a process."""

    @property
    def outbox(self) -> Outbox:
        """Its tables."""

    def at_most_once(self) -> Sequence[str]:
        """The kinds whose messages are never sent a second time. Raises ``TemplateError`` when it can't be told."""

    def policy(self, kind: str) -> Policy:
        """What holds for messages of this kind."""

    def read(self, row: Mapping[str, Any]) -> ClaimedMessage:
        """The message of a claimed row. Nothing in the row is trusted, and no content of it makes this fail."""

    def prepare(self, message: Any) -> Prepared:
        """Make what ``read`` returned ready for a provider. Raises ``DeliveryError`` with its class when that fails."""

    def alike(
        self, connection: Connection[Any], routes: Any, message: Any, busy: BusyError, ids: Collection[UUID]
    ) -> list[UUID]:
        """Which of ``ids`` would meet the limit that ``message`` has met."""
