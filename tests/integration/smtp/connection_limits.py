"""A server that limits its connections, and senders that compete for them."""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from outbox_mail.mail.providers.base import ComposedEmail, Deadline, Provider
from outbox_mail.mail.providers.smtp import connections
from outbox_mail.mail.providers.smtp.errors import TooManyConnectionsError
from outbox_mail.testing.sample_emails import build_composed_email
from outbox_mail.testing.sink import Sink, SinkBehaviour, SmtpStep
from outbox_mail.testing.waiting import wait_until

THREADS = 12


@pytest.fixture(autouse=True)
def short_intervals(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the pool's intervals to keep the tests fast."""
    for name, seconds in {
        "_YIELD_SECONDS": 0.2,
        "_YIELD_GRACE_SECONDS": 0.06,
        "_RETRY_SECONDS": 0.04,
        "_IDLE_CHECK_SECONDS": 0.05,
    }.items():
        monkeypatch.setattr(connections, name, seconds)


@pytest.fixture(params=[SmtpStep.CONNECT, SmtpStep.AUTH, SmtpStep.DATA])
def limited_url(request: pytest.FixtureRequest, behaviour: SinkBehaviour, sink: Sink) -> str:
    """The URL of a server that allows three connections, enforced at each of these SMTP steps."""
    behaviour.connections, behaviour.place_taken_at = 3, request.param
    behaviour.latency_seconds = 0.005
    behaviour.credentials = ("shop", "secret")
    return sink.url.replace("//", "//shop:secret@")


def send_with_retries(provider: Provider, mail: ComposedEmail) -> None:
    """Send the email, and try again like a worker while the server rejects it on the process's only connection."""

    def is_sent() -> bool:
        try:
            provider.send(mail, Deadline.after(60))
        except TooManyConnectionsError as error:
            if error.is_connection_failure:
                raise
            return False
        return True

    wait_until(is_sent, 60, "the email is accepted")


def send_concurrently(providers: Sequence[Provider], mails: int) -> None:
    """Send ``mails`` emails through each provider concurrently, using one recipient domain per provider."""
    send = send_with_retries if len(providers) > 1 else lambda provider, mail: provider.send(mail, Deadline.after(60))
    with ExitStack() as stack:
        # Each provider has its own threads, so one that waits for a connection does not block the others.
        pools = [stack.enter_context(ThreadPoolExecutor(THREADS)) for _ in providers]
        jobs = [
            pool.submit(send, provider, build_composed_email(f"reader-{number}@{place}.example"))
            for place, (pool, provider) in enumerate(zip(pools, providers, strict=True))
            for number in range(mails)
        ]
        for job in jobs:
            job.result()
