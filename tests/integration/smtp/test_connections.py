"""The pool discovers a server's connection limit and stays within it."""

from __future__ import annotations

import itertools
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from unittest.mock import Mock

import pytest

from outbox_mail.errors import ErrorClass, ProviderError
from outbox_mail.mail.providers.base import ComposedEmail, Deadline, Provider
from outbox_mail.mail.providers.smtp import connections
from outbox_mail.mail.providers.smtp.errors import TooManyConnectionsError
from outbox_mail.mail.providers.smtp.session import SmtpSession
from outbox_mail.testing.sample_emails import build_composed_email
from outbox_mail.testing.sink import Fault, FaultAction, Sink, SinkBehaviour, SmtpStep
from outbox_mail.testing.waiting import wait_until

Connect = Callable[[str], Provider]
THREADS = 12


@pytest.fixture(autouse=True)
def _short_intervals(monkeypatch: pytest.MonkeyPatch) -> None:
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


def test_threads_share_the_allowed_connections(limited_url: str, sink: Sink, connect: Connect) -> None:
    provider = connect(limited_url)
    send_concurrently([provider], 100)
    assert sink.copies == dict.fromkeys([f"reader-{number}@0.example" for number in range(100)], 1)


def test_waiting_thread_gets_connection_before_previous_user(monkeypatch: pytest.MonkeyPatch) -> None:
    # A thread leaves the queue while it tests whether the limit still applies.
    monkeypatch.setattr(connections, "_RETRY_SECONDS", 60.0)
    monkeypatch.setattr(connections, "_YIELD_SECONDS", 60.0)
    only = iter([Mock(usable=True, has_too_many_refusals=False, is_expired=Mock(return_value=False))])

    def connect(_deadline: Deadline) -> SmtpSession:
        for session in only:
            return session
        raise TooManyConnectionsError("smtp_421", "too many connections", error_class=ErrorClass.UNAVAILABLE)

    shared = connections.ConnectionPool(connect)
    had_by: list[str] = []

    def use(sender: str) -> None:
        session = shared.acquire(Deadline.after(60), until=Deadline.after(60).at)
        had_by.append(sender)
        shared.release(session)

    with ThreadPoolExecutor(1) as pool:
        for _ in range(20):
            session = shared.acquire(Deadline.after(60), until=Deadline.after(60).at)
            other = pool.submit(use, "who waited")
            wait_until(lambda: shared._waiting)
            shared.release(session)
            use("who had it")
            other.result()

    assert had_by == ["who waited", "who had it"] * 20


def test_raised_connection_limit_is_discovered(limited_url: str, sink: Sink, connect: Connect) -> None:
    provider = connect(limited_url)
    send_concurrently([provider], 30)
    sink.behaviour.connections = 8

    wait_until(lambda: send_concurrently([provider], 30) or len(sink.placed) == 8, 60, "all places are used")


def test_processes_share_connection_limit_fairly(limited_url: str, sink: Sink, connect: Connect) -> None:
    sink.behaviour.connections = 1
    # To the server, separate providers look like separate processes.
    send_concurrently([connect(f"{limited_url}&keep_seconds=0.1"), connect(f"{limited_url}&keep_seconds=0.1")], 80)
    assert len(sink.copies) == 160
    assert set(sink.copies.values()) == {1}
    domains = [mail.recipients[0].rpartition("@")[2] for mail in sink.accepted]
    turns = 1 + sum(before != after for before, after in itertools.pairwise(domains))
    assert turns > 2


def test_exhausted_connection_is_not_reused(limited_url: str, sink: Sink, connect: Connect) -> None:
    sink.behaviour.connections = sink.behaviour.recipients_per_mail = 1
    enough = Fault(SmtpStep.MAIL, FaultAction.REPLY, b"450 4.7.1 one mail for each connection\r\n", times=None, skip=2)
    other, provider = connect(f"{limited_url}&keep_seconds=60"), connect(f"{limited_url}&keep_seconds=60")
    other.send(build_composed_email(), Deadline.after(20))
    with pytest.raises(ProviderError):
        provider.send(build_composed_email(), Deadline.after(0.3))
    other.close()
    sink.behaviour.faults.append(enough)
    provider.send(build_composed_email(), Deadline.after(20))
    result = provider.send(build_composed_email("a@example.com", "b@example.com"), Deadline.after(20))
    assert result.cut_short
    assert enough.struck <= 2


def test_expired_connection_is_closed_before_the_next_send(
    sink: Sink, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A connection that is still closing would make the server's next refusal look like a connection limit."""
    send_quit, closing = SmtpSession.quit, threading.Event()

    def quit_slowly(session: SmtpSession, *, wait: bool) -> None:
        closing.set()
        time.sleep(0.3)
        send_quit(session, wait=wait)

    monkeypatch.setattr(SmtpSession, "quit", quit_slowly)
    provider = connect(f"{sink.url}&max_mails=1")
    provider.send(build_composed_email(), Deadline.after(20))
    assert closing.wait(20)
    sink.behaviour.faults.append(Fault(SmtpStep.CONNECT, FaultAction.REPLY_AND_CLOSE, b"554 5.7.1 no\r\n"))

    with pytest.raises(ProviderError, match="554"):
        provider.send(build_composed_email(), Deadline.after(20))


def test_idle_connection_is_closed_for_other_clients(limited_url: str, sink: Sink, connect: Connect) -> None:
    sink.behaviour.connections = 1
    connect(f"{limited_url}&keep_seconds=0.1").send(build_composed_email(), Deadline.after(20))
    send_with_retries(connect(limited_url), build_composed_email())
    assert len(sink.accepted) == 2


def test_no_free_connection_is_not_a_message_error(limited_url: str, sink: Sink, connect: Connect) -> None:
    sink.behaviour.connections = 1
    connect(f"{limited_url}&keep_seconds=60").send(build_composed_email(), Deadline.after(20))
    with pytest.raises(ProviderError, match="oncurrent") as caught:
        connect(limited_url).send(build_composed_email(), Deadline.after(1))
    assert caught.value.error_class is ErrorClass.UNAVAILABLE
    assert caught.value.code in {"smtp_421", "smtp_432"}


def test_email_is_accepted_even_when_no_thread_can_be_started(
    provider: Provider, sink: Sink, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(_thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", refuse)
    for _ in range(2):
        provider.send(build_composed_email(), Deadline.after(20))
    assert len(sink.accepted) == 2
    assert sink.connections == 1
