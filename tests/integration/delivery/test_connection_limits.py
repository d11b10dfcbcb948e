"""A connection limit that another worker has used up costs no attempt."""

from contextlib import closing
from dataclasses import replace

from outbox_mail.mail.providers.registry import provider_from_url
from outbox_mail.testing.sink import Sink, SinkBehaviour


def test_a_worker_that_gets_no_connection_loses_no_attempt(harness):
    with Sink(SinkBehaviour(connections=1, connection_limit_reply=b"421 Besetzt\r\n")) as sink:
        url = f"{sink.url}&keep_seconds=3600"
        with closing(provider_from_url(url)) as first, closing(provider_from_url(url)) as second:
            connected, excluded = replace(harness), replace(harness)
            connected.use_provider(first)
            excluded.use_provider(second)
            for number in range(8):
                healthy = harness.enqueue(to=f"first{number}@example.com")
                connected.deliver(healthy)
                assert harness.fetch_row(healthy)["status"] == "SENT"
                refused = harness.enqueue(to=f"second{number}@example.com")
                excluded.deliver(refused)
                assert harness.fetch_row(refused)["status"] == "PENDING"
                assert harness.fetch_row(refused)["attempt_count"] == 0
            harness.make_all_due()
            connected.run_relay_round()

    assert list(sink.copies.values()) == [1] * 16
