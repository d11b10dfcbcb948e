"""In which order a worker looks at its queues."""

from __future__ import annotations

import pytest


def test_urgent_queues_come_first_and_those_of_one_priority_by_turns(monkeypatch: pytest.MonkeyPatch) -> None:
    # Importing it reads the settings.
    monkeypatch.setenv("OUTBOX_MAIL_DATABASE_URL", "postgresql://x@127.0.0.1:1/x")
    from tasks.celery_compat import PriorityRoundRobin

    queues = ["outbox.upkeep", "mail.high", "events.high", "mail.normal", "events.normal"]
    cycle = PriorityRoundRobin()
    cycle.update(queues)
    seen = []
    for _ in range(3):
        first = next(name for name in cycle.consume(5) if name.endswith(".normal"))
        seen.append(first)
        cycle.rotate(first)

    assert seen == ["mail.normal", "events.normal", "mail.normal"]
    cycle.rotate("somebody else's")
    assert cycle.consume(3) == queues[:3]
