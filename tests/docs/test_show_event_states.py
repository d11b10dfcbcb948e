"""The example in "Show the state of events"."""

import re

import pytest

from outbox_mail.errors import ErrorClass, FailureScope, ProviderError
from tests.support.event_worker import worker
from tests.support.guides import read_section

__all__ = ["worker"]

[EXAMPLE] = re.findall(r"```python\n(.*?)```", read_section("send-events", "Show the state of events"), re.DOTALL)
REJECTION = ProviderError("http_422", "unknown SKU", error_class=ErrorClass.PERMANENT, reach=FailureScope.ONE)


@pytest.mark.parametrize(
    ("responses", "output"),
    [
        ([], "erp: waiting\n"),
        (["S-1"], "erp: synced as S-1\n"),
        ([None], "erp: sent, without a known record\n"),
        ([REJECTION], "erp: rejected: unknown SKU\n"),
    ],
)
def test_events_example(connection, worker, capsys, responses, output):
    event = worker.emit(entity=("order", 42))
    for response in responses:
        worker.deliver(event, response)

    exec(EXAMPLE, {"session": connection})

    assert capsys.readouterr().out == output


def test_events_example_explains_a_blocked_event(connection, worker, capsys):
    worker.deliver(worker.emit(entity=("order", 42)), REJECTION)
    worker.emit(entity=("order", 42))

    exec(EXAMPLE, {"session": connection})

    assert capsys.readouterr().out == "erp: blocked by an earlier event: unknown SKU\n"
