"""The pool discovers a server's connection limit and stays within it."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import pytest

from outbox_mail.errors import ErrorClass, ProviderError
from outbox_mail.mail.providers.base import Deadline, Provider
from outbox_mail.mail.providers.smtp import connections
from outbox_mail.mail.providers.smtp.errors import TooManyConnectionsError
from outbox_mail.mail.providers.smtp.provider import SmtpProvider
from outbox_mail.mail.providers.smtp.session import SmtpSession
from outbox_mail.testing.sample_emails import build_composed_email
from outbox_mail.testing.sink import Fault, FaultAction, Sink, SmtpStep
from outbox_mail.testing.waiting import wait_until
from tests.integration.smtp.connection_limits import limited_url, send_concurrently, send_with_retries, short_intervals
from tests.support.monotonic_clock import freeze_clock_until

__all__ = ["limited_url", "short_intervals"]


Connect = Callable[[str], Provider]


def send_until_limit_is_found(provider: SmtpProvider) -> ProviderError:
    """Send an email with a deadline that expires once the server has refused a connection, and return the error."""
    with freeze_clock_until(lambda: any(provider._pool._refusal)), pytest.raises(ProviderError) as caught:
        provider.send(build_composed_email(), Deadline.after(0.1))
    return caught.value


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


def test_exhausted_connection_is_not_reused(limited_url: str, sink: Sink, connect: Connect) -> None:
    sink.behaviour.connections = sink.behaviour.recipients_per_mail = 1
    enough = Fault(SmtpStep.MAIL, FaultAction.REPLY, b"450 4.7.1 one mail for each connection\r\n", times=None, skip=2)
    other, provider = connect(limited_url), connect(limited_url)
    other.send(build_composed_email(), Deadline.after(60))
    send_until_limit_is_found(provider)
    other.close()
    wait_until(lambda: not sink.placed)
    sink.behaviour.faults.append(enough)
    provider.send(build_composed_email(), Deadline.after(60))
    result = provider.send(build_composed_email("a@example.com", "b@example.com"), Deadline.after(60))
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
    provider.send(build_composed_email(), Deadline.after(60))
    assert closing.wait(60)
    sink.behaviour.faults.append(Fault(SmtpStep.CONNECT, FaultAction.REPLY_AND_CLOSE, b"554 5.7.1 no\r\n"))

    with pytest.raises(ProviderError, match="554"):
        provider.send(build_composed_email(), Deadline.after(60))


def test_idle_connection_is_closed_for_other_clients(limited_url: str, sink: Sink, connect: Connect) -> None:
    sink.behaviour.connections = 1
    connect(f"{limited_url}&keep_seconds=0.1").send(build_composed_email(), Deadline.after(60))
    send_with_retries(connect(limited_url), build_composed_email())
    assert len(sink.accepted) == 2


def test_no_free_connection_is_not_a_message_error(
    limited_url: str, sink: Sink, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The deadline must not interrupt a second attempt to connect.
    monkeypatch.setattr(connections, "_RETRY_SECONDS", 3600.0)
    sink.behaviour.connections = 1
    connect(limited_url).send(build_composed_email(), Deadline.after(60))
    error = send_until_limit_is_found(connect(limited_url))
    assert "oncurrent" in str(error)
    assert error.error_class is ErrorClass.UNAVAILABLE
    assert error.code in {"smtp_421", "smtp_432"}


def test_email_is_accepted_even_when_no_thread_can_be_started(
    provider: Provider, sink: Sink, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(_thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", refuse)
    for _ in range(2):
        provider.send(build_composed_email(), Deadline.after(60))
    assert len(sink.accepted) == 2
    assert sink.connections == 1
