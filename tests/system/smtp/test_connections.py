"""Processes take turns at a server's only connection."""

from __future__ import annotations

import itertools
from collections.abc import Callable

from outbox_mail.mail.providers.base import Provider
from outbox_mail.testing.sink import Sink
from tests.integration.smtp.connection_limits import limited_url, send_concurrently, short_intervals

__all__ = ["limited_url", "short_intervals"]

Connect = Callable[[str], Provider]


def test_processes_share_connection_limit_fairly(limited_url: str, sink: Sink, connect: Connect) -> None:
    sink.behaviour.connections = 1
    # To the server, separate providers look like separate processes.
    send_concurrently([connect(f"{limited_url}&keep_seconds=0.1"), connect(f"{limited_url}&keep_seconds=0.1")], 80)
    assert len(sink.copies) == 160
    assert set(sink.copies.values()) == {1}
    domains = [mail.recipients[0].rpartition("@")[2] for mail in sink.accepted]
    turns = 1 + sum(before != after for before, after in itertools.pairwise(domains))
    assert turns > 2
