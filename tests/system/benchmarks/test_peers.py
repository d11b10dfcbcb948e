"""The peers that use our composer and SMTP client deliver their emails."""

import pytest

from benchmarks import contenders, deployments, service
from benchmarks.infrastructure import start_testbed
from outbox_mail.testing.waiting import wait_until

pytestmark = pytest.mark.release


def test_processes_of_the_bare_loop_share_the_emails() -> None:
    contender = contenders.bare_loop(2)
    with start_testbed(migrated=False) as testbed, service.sink(testbed) as sink:
        environment = service.environment(testbed, sink.port, TMPDIR=str(testbed.folder))
        contender.fill(testbed, environment, 5)
        recipients: list[str] = []

        def have_all_arrived() -> bool:
            recipients.extend(line["recipients"][0] for line in sink.journal.lines())
            return len(recipients) >= 5

        first, second = contender.workers
        with testbed.running(first, environment), testbed.running(second, environment):
            wait_until(have_all_arrived, 60, "the emails")

    assert sorted(recipients) == [f"customer{number}@example.com" for number in range(5)]


def test_celery_with_our_parts_sends_what_its_producer_submits() -> None:
    with deployments.start_peer("our_parts", contenders.celery_with_our_parts) as peer:
        peer.produce(None)

        assert list(wait_until(peer.journal.accepted, 60, "the email")) == ["a@example.com"]
