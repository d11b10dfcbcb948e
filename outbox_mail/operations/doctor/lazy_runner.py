"""The doctor's call, which loads what it needs when it is used."""

from __future__ import annotations

from collections.abc import Iterator

from outbox_mail.operations.doctor.finding import Check
from outbox_mail.settings import Settings


def examine(settings: Settings) -> Iterator[Check]:
    """Yield each finding as it is made. Changes nothing, sends nothing, and never raises for what it finds."""
    from outbox_mail.operations.doctor.runner import findings  # noqa: PLC0415 - half of what ``status`` would load

    yield from findings(settings)
