"""A fault that depends on a backlog cannot pass without one."""

import random
from itertools import islice
from unittest.mock import MagicMock
from uuid import uuid4

import pytest

from tests.support.soak.faults import throttling
from tests.support.soak.faults.base import Fault
from tests.support.soak.faults.catalog import FAULTS, schedule_faults


@pytest.mark.parametrize("fault", throttling.THROTTLING_FAULTS, ids=lambda fault: fault.name)
def test_throttling_fails_if_only_the_steady_traffic_is_waiting(fault: Fault, monkeypatch: pytest.MonkeyPatch) -> None:
    backlog, cluster = {uuid4()}, MagicMock()
    cluster.emails.enqueue_backlog.return_value = backlog
    cluster.emails.enqueue_batch.return_value = backlog
    monkeypatch.setattr(throttling, "emit_event_backlog", lambda _: backlog)
    cluster.find_unfinished.return_value = {uuid4()}

    with pytest.raises(AssertionError, match="no backlog"), fault.activate(cluster, None):
        pass


def test_a_database_fault_starts_after_the_other_fault_has_committed_its_backlog() -> None:
    pairs = [group for group in islice(schedule_faults(random.Random(1), FAULTS), 1000) if len(group) == 2]

    positions = {pair.index(fault) for pair in pairs for fault in pair if fault.name.startswith("PostgreSQL")}

    assert positions == {1}
