"""Server failures, stalls and malformed replies end within the deadline with the correct error class."""

from __future__ import annotations

import select
import socket
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from outbox_mail.errors import ErrorClass, ProviderError
from outbox_mail.mail.providers.base import Deadline, Provider, RecipientState
from outbox_mail.mail.providers.smtp.provider import SmtpProvider
from outbox_mail.testing.sample_emails import build_composed_email
from outbox_mail.testing.sink import Fault, FaultAction, Sink, SmtpStep

Connect = Callable[[str], Provider]
BEFORE_THE_BODY = [SmtpStep.CONNECT, SmtpStep.EHLO, SmtpStep.MAIL, SmtpStep.RCPT, SmtpStep.DATA]
NOT_AT_A_RECIPIENT = [SmtpStep.CONNECT, SmtpStep.EHLO, SmtpStep.MAIL, SmtpStep.DATA]
AFTER_THE_DOT = [SmtpStep.END, SmtpStep.ACCEPTED]
LARGE = (b"x" * 76 + b"\r\n") * 300_000


def send_expecting_error(provider: Provider, seconds: float = 5.0, body: bytes = b"Hello.\r\n") -> ProviderError:
    """Send an email and return the error, which must be raised no later than shortly after the deadline."""
    began = time.monotonic()
    with pytest.raises(ProviderError) as caught:
        provider.send(build_composed_email(body=body), Deadline.after(seconds))
    assert time.monotonic() - began < seconds + 15
    return caught.value


def send_to_stalled_server(fault: Fault, sink: Sink, provider: Provider, body: bytes = b"Hello.\r\n") -> ProviderError:
    """Send an email to a server that stalls, and return the error.

    The deadline is short to keep the test fast. If it expires before the fault is reached, retry with a longer one.
    """
    sink.behaviour.faults.append(fault)
    for seconds in (0.3, 1, 3, 10):
        error = send_expecting_error(provider, seconds, body)
        if fault.struck:
            return error
    raise AssertionError(f"{fault} was never reached") from error


def test_unreachable_server_is_a_transient_error(connect: Connect) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        error = send_expecting_error(connect(f"smtp://127.0.0.1:{taken.getsockname()[1]}"))
    assert error.code == "smtp_connect_failed"
    assert error.error_class == ErrorClass.UNAVAILABLE


def test_unknown_host_is_an_operator_error(connect: Connect, monkeypatch: pytest.MonkeyPatch) -> None:
    def unknown(*_args: object, **_named: object) -> None:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", unknown)
    error = send_expecting_error(connect("smtp://mail.invalid"))
    assert error.code == "smtp_host_unknown"
    assert error.error_class == ErrorClass.OPERATOR


def test_resolver_that_hangs_does_not_outlast_the_deadline(connect: Connect, monkeypatch: pytest.MonkeyPatch) -> None:
    answer = threading.Event()
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_args, **_named: [answer.wait(10)][:0])
    error = send_expecting_error(connect("smtp://mail.example"), seconds=0.2)
    answer.set()
    assert error.code == "smtp_connect_failed"
    assert error.error_class == ErrorClass.UNAVAILABLE


def test_unresponsive_ip_address_leaves_time_for_the_next(
    sink: Sink, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    with socket.socket() as deaf, socket.socket() as filler:
        # A listener with a full backlog does not respond, like a firewall that drops packets.
        deaf.bind(("127.0.0.1", 0))
        deaf.listen(0)
        filler.connect(deaf.getsockname())
        answers = [
            (socket.AF_INET, socket.SOCK_STREAM, 6, "", deaf.getsockname()),
            (socket.AF_INET, socket.SOCK_STREAM, 6, "", ("127.0.0.1", sink.port)),
        ]
        monkeypatch.setattr(socket, "getaddrinfo", lambda *_args, **_named: answers)
        connect(f"smtp://mail.example:{sink.port}?tls=none").send(build_composed_email(), Deadline.after(2))
    assert len(sink.accepted) == 1


@pytest.mark.parametrize("step", [*NOT_AT_A_RECIPIENT, *AFTER_THE_DOT])
def test_421_is_not_a_message_error_and_forces_reconnect(step: SmtpStep, smtp_provider: Provider, sink: Sink) -> None:
    sink.behaviour.faults.append(Fault(step, FaultAction.REPLY_AND_CLOSE, b"421 4.3.2 shutting down\r\n"))
    error = send_expecting_error(smtp_provider)
    assert error.code == "smtp_421"
    assert error.error_class == ErrorClass.UNAVAILABLE
    smtp_provider.send(build_composed_email(), Deadline.after(5))
    assert sink.connections == 2


@pytest.mark.parametrize("step", NOT_AT_A_RECIPIENT)
def test_disconnect_before_body_is_not_a_message_error(step: SmtpStep, smtp_provider: Provider, sink: Sink) -> None:
    sink.behaviour.faults.append(Fault(step, FaultAction.CLOSE))
    error = send_expecting_error(smtp_provider)
    assert error.code == "smtp_connection_lost"
    assert error.error_class == ErrorClass.UNAVAILABLE
    assert sink.accepted == []


@pytest.mark.parametrize("step", BEFORE_THE_BODY)
def test_timeout_before_body_is_not_a_message_error(step: SmtpStep, smtp_provider: Provider, sink: Sink) -> None:
    error = send_to_stalled_server(Fault(step, FaultAction.SILENCE), sink, smtp_provider)
    assert error.code == "timeout"
    assert error.error_class == ErrorClass.UNAVAILABLE
    assert ("smtps://" in str(error)) is (step is SmtpStep.CONNECT)


@pytest.mark.parametrize("way", [FaultAction.CLOSE, FaultAction.SILENCE])
@pytest.mark.parametrize("step", AFTER_THE_DOT)
def test_disconnect_or_timeout_after_body_is_an_unknown_outcome(
    step: SmtpStep, way: FaultAction, smtp_provider: Provider, sink: Sink
) -> None:
    error = send_to_stalled_server(Fault(step, way), sink, smtp_provider)
    assert error.code == "outcome_unknown"
    assert error.error_class == ErrorClass.UNKNOWN
    assert len(sink.accepted) == (1 if step is SmtpStep.ACCEPTED else 0)


@pytest.mark.parametrize("step", AFTER_THE_DOT)
def test_unknown_outcome_on_reused_connection_is_not_retried(
    step: SmtpStep, smtp_provider: Provider, sink: Sink
) -> None:
    smtp_provider.send(build_composed_email(), Deadline.after(5))
    sink.behaviour.faults.append(Fault(step, FaultAction.CLOSE))
    error = send_expecting_error(smtp_provider)
    assert error.error_class is ErrorClass.UNKNOWN
    assert sink.connections == 1


def test_large_body_cut_off_in_the_middle_is_transient(provider: Provider, sink: Sink) -> None:
    sink.behaviour.faults.append(Fault(SmtpStep.BODY, FaultAction.CLOSE))
    error = send_expecting_error(provider, body=LARGE)
    assert error.code == "smtp_connection_lost"
    assert error.error_class == ErrorClass.TRANSIENT


def test_large_body_that_the_server_stops_reading_is_transient(provider: Provider, sink: Sink) -> None:
    error = send_to_stalled_server(Fault(SmtpStep.BODY, FaultAction.DELAY, seconds=20), sink, provider, LARGE)
    assert error.code == "timeout"
    assert error.error_class == ErrorClass.TRANSIENT


def test_rejection_during_body_is_reported(provider: Provider, sink: Sink) -> None:
    sink.behaviour.faults.append(Fault(SmtpStep.BODY, FaultAction.REPLY_AND_CLOSE, b"552 5.3.4 too large\r\n"))
    error = send_expecting_error(provider, body=LARGE)
    assert error.code == "smtp_552"
    assert error.error_class == ErrorClass.PERMANENT


@pytest.mark.parametrize("step", [SmtpStep.MAIL, SmtpStep.RCPT, SmtpStep.DATA, SmtpStep.RSET])
def test_reused_connection_lost_before_body_is_replaced(step: SmtpStep, smtp_provider: Provider, sink: Sink) -> None:
    # All recipients refused: the next mail begins with RSET.
    smtp_provider.send(build_composed_email("refused@example.com"), Deadline.after(5))
    sink.behaviour.faults.append(Fault(step, FaultAction.CLOSE))
    smtp_provider.send(build_composed_email(), Deadline.after(5))
    assert len(sink.accepted) == 1
    assert sink.connections == 2


def test_fresh_connection_that_breaks_is_not_tried_again(smtp_provider: Provider, sink: Sink) -> None:
    sink.behaviour.faults.append(Fault(SmtpStep.MAIL, FaultAction.CLOSE, times=None))
    send_expecting_error(smtp_provider)
    assert sink.connections == 1


@pytest.mark.parametrize("last_words", [b"", b"421 4.4.2 idle for too long\r\n"])
def test_idle_connection_closed_by_server_is_replaced(last_words: bytes, smtp_provider: Provider, sink: Sink) -> None:
    smtp_provider.send(build_composed_email(), Deadline.after(5))
    sink.drop_connections(last_words)
    smtp_provider.send(build_composed_email(), Deadline.after(5))
    assert len(sink.accepted) == 2


@pytest.mark.parametrize("words", [b"4.4.2 idle for too long", b"too many messages in this connection"])
def test_initial_421_on_reused_connection_triggers_reconnect(words: bytes, smtp_provider: Provider, sink: Sink) -> None:
    smtp_provider.send(build_composed_email(), Deadline.after(5))
    sink.behaviour.faults.append(Fault(SmtpStep.MAIL, FaultAction.REPLY_AND_CLOSE, b"421 " + words + b"\r\n"))
    smtp_provider.send(build_composed_email(), Deadline.after(5))
    assert len(sink.accepted) == 2
    assert sink.connections == 2


def test_unsolicited_reply_is_not_attributed_to_next_email(smtp_provider: SmtpProvider, sink: Sink) -> None:
    sink.behaviour.faults.append(Fault(SmtpStep.REPLIED, FaultAction.REPLY, b"250 2.0.0 surprise\r\n"))
    smtp_provider.send(build_composed_email(), Deadline.after(5))
    wire = smtp_provider._pool._idle[0]._ready.transport
    if not wire._buffer:
        assert select.select([wire._socket.socket], [], [], 5)[0]
    smtp_provider.send(build_composed_email("refused@example.com"), Deadline.after(5))
    assert sink.connections == 2


@pytest.mark.parametrize("way", [FaultAction.SILENCE, FaultAction.REPLY_AND_CLOSE])
def test_idle_connection_is_checked_and_replaced_if_unhealthy(way: FaultAction, sink: Sink, connect: Connect) -> None:
    provider = connect(f"{sink.url}&noop_seconds=0")
    provider.send(build_composed_email(), Deadline.after(5))
    provider.send(build_composed_email(), Deadline.after(5))
    assert sink.connections == 1
    sink.behaviour.faults.append(Fault(SmtpStep.NOOP, way, b"421 4.4.2 idle for too long\r\n"))
    provider.send(build_composed_email(), Deadline.after(4))
    assert len(sink.accepted) == 3
    assert sink.connections == 2


@pytest.mark.parametrize("way", [FaultAction.CLOSE, FaultAction.SILENCE, FaultAction.REPLY_AND_CLOSE])
def test_failing_quit_after_acceptance_is_success(way: FaultAction, sink: Sink, connect: Connect) -> None:
    sink.behaviour.faults.append(Fault(SmtpStep.QUIT, way, b"451 can't\r\n", times=None))
    provider = connect(f"{sink.url}&max_mails=1")
    for _ in range(3):
        assert provider.send(build_composed_email(), Deadline.after(5)).provider_message_id
    provider.close()
    provider.close()
    provider.send(build_composed_email(), Deadline.after(5))
    assert len(sink.accepted) == 4


def test_connection_closed_right_after_the_final_reply_is_success(smtp_provider: Provider, sink: Sink) -> None:
    sink.behaviour.faults.append(Fault(SmtpStep.REPLIED, FaultAction.CLOSE))
    for _ in range(2):
        smtp_provider.send(build_composed_email(), Deadline.after(5))
    assert len(sink.accepted) == 2
    assert sink.connections == 2


@pytest.mark.bounds(cpu_seconds=1, memory_mb=50)
@pytest.mark.parametrize(
    ("step", "error_class"),
    [
        (SmtpStep.CONNECT, ErrorClass.UNAVAILABLE),
        (SmtpStep.EHLO, ErrorClass.UNAVAILABLE),
        (SmtpStep.MAIL, ErrorClass.UNAVAILABLE),
        (SmtpStep.ACCEPTED, ErrorClass.UNKNOWN),
    ],
)
def test_trickling_reply_cannot_extend_the_deadline(
    step: SmtpStep, error_class: ErrorClass, smtp_provider: Provider, sink: Sink
) -> None:
    # The complete reply would take 20 s.
    drip = Fault(step, FaultAction.DRIP, b"250-" + b"x" * 1000 + b"\r\n", seconds=0.02)
    assert send_to_stalled_server(drip, sink, smtp_provider).error_class is error_class


GARBAGE = {
    "no code": b"hello there\r\n",
    "code of two digits": b"25 ok\r\n",
    "code out of range": b"999 ok\r\n",
    "code of other digits": "²50 ok\r\n".encode(),
    "no mark behind the code": b"2500 ok\r\n",
    "binary": bytes(range(256)) + b"\r\n",
    "empty line": b"\r\n",
    "overlong line": b"250 " + b"x" * 5000 + b"\r\n",
    "mixed codes": b"250-one\r\n550 two\r\n",
    "intermediate": b"354 go\r\n",
}


@pytest.mark.bounds(cpu_seconds=1, memory_mb=50)
@pytest.mark.parametrize("reply", GARBAGE.values(), ids=GARBAGE.keys())
@pytest.mark.parametrize("step", [SmtpStep.CONNECT, SmtpStep.EHLO, SmtpStep.MAIL, SmtpStep.RCPT, SmtpStep.ACCEPTED])
def test_malformed_reply_closes_connection_and_is_classified_by_stage(
    step: SmtpStep, reply: bytes, smtp_provider: Provider, sink: Sink
) -> None:
    sink.behaviour.faults.append(Fault(step, FaultAction.REPLY, reply))
    error = send_expecting_error(smtp_provider, seconds=3)
    expected = ErrorClass.UNKNOWN if step is SmtpStep.ACCEPTED else ErrorClass.UNAVAILABLE
    assert error.error_class is expected
    assert error.code in {"outcome_unknown", "smtp_protocol_error"}
    smtp_provider.send(build_composed_email(), Deadline.after(5))
    assert sink.connections == 2
    with sink._changed:
        sink._violations.clear()  # the client may have left the sink in the middle of a pipelined group


@pytest.mark.bounds(cpu_seconds=1, memory_mb=50)
@pytest.mark.parametrize("piece", [b"250-x\r\n", b"x"], ids=["lines", "a line"])
def test_endless_reply_is_aborted(piece: bytes, connect: Connect) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor(1) as flood:

        def serve() -> None:
            client, _ = server.accept()
            with client, suppress(OSError):  # the client disconnected
                client.sendall(b"250-")
                while True:
                    client.sendall(piece * 10_000)

        flood.submit(serve)
        assert (
            send_expecting_error(connect(f"smtp://127.0.0.1:{server.getsockname()[1]}")).code == "smtp_protocol_error"
        )


def test_bare_line_feed_and_a_bare_code_are_understood(smtp_provider: Provider, sink: Sink) -> None:
    sink.behaviour.replies["lf@example.com"] = b"250 ok\n"
    sink.behaviour.replies["code@example.com"] = b"250\r\n"
    result = smtp_provider.send(build_composed_email("lf@example.com", "code@example.com"), Deadline.after(5))
    assert {outcome.state for outcome in result.outcomes.values()} == {RecipientState.ACCEPTED}


@pytest.mark.bounds(cpu_seconds=1, memory_mb=50)
def test_hostile_reply_text_is_truncated_and_sanitised(smtp_provider: Provider, sink: Sink) -> None:
    hostile = "550 \x1b[31mred\x07\x00 \u202egnp.exe \u2028" + "x" * 3000
    sink.behaviour.replies["a@example.com"] = hostile.encode() + b" \xff\xfe\r\n"
    result = smtp_provider.send(build_composed_email("a@example.com"), Deadline.after(5))
    text = result.outcomes["a@example.com"].text
    assert len(text) <= 300
    assert text.isprintable()
    assert text.startswith("[31mred gnp.exe xxx")
    sink.behaviour.faults.append(Fault(SmtpStep.MAIL, FaultAction.REPLY, hostile.encode() + b"\r\n", times=None))
    error = send_expecting_error(smtp_provider)
    assert error.code == "smtp_550"
    assert str(error).isprintable()
    assert len(str(error)) < 400


@pytest.mark.parametrize(
    ("step", "reply", "error_class"),
    [
        (SmtpStep.CONNECT, b"554 5.7.1 your address is on a list\r\n", ErrorClass.OPERATOR),
        (SmtpStep.CONNECT, b"451 4.7.1 not now\r\n", ErrorClass.UNAVAILABLE),
        (SmtpStep.MAIL, b"550 5.7.1 relaying denied\r\n", ErrorClass.OPERATOR),
        (SmtpStep.MAIL, b"553 5.1.8 sender unknown\r\n", ErrorClass.OPERATOR),
        (SmtpStep.MAIL, b"452 4.3.1 disk full\r\n", ErrorClass.UNAVAILABLE),
        (SmtpStep.DATA, b"451 4.3.0 try later\r\n", ErrorClass.TRANSIENT),
        (SmtpStep.DATA, b"554 5.6.0 no\r\n", ErrorClass.PERMANENT),
        (SmtpStep.END, b"554 5.7.1 this is spam\r\n", ErrorClass.PERMANENT),
        (SmtpStep.END, b"554 5.7.0 too busy, try again later\r\n", ErrorClass.TRANSIENT),
        (SmtpStep.END, b"552 5.2.2 over quota\r\n", ErrorClass.TRANSIENT),
        (SmtpStep.END, b"552 5.3.4 too large\r\n", ErrorClass.PERMANENT),
        (SmtpStep.END, b"454 4.7.0 Throttling failure: rate\r\n", ErrorClass.UNAVAILABLE),
    ],
)
def test_message_rejection_is_classified_and_keeps_the_connection(
    step: SmtpStep, reply: bytes, error_class: ErrorClass, smtp_provider: Provider, sink: Sink
) -> None:
    sink.behaviour.faults.append(Fault(step, FaultAction.REPLY, reply))
    error = send_expecting_error(smtp_provider)
    assert error.code == f"smtp_{reply[:3].decode()}"
    assert error.error_class == error_class
    assert reply[4:].decode().strip() in str(error)
    smtp_provider.send(build_composed_email(), Deadline.after(5))
    assert len(sink.accepted) == 1
    assert sink.connections == (2 if step is SmtpStep.CONNECT else 1)


def test_relay_denial_affects_only_that_recipient(smtp_provider: Provider, sink: Sink) -> None:
    sink.behaviour.replies["far@example.com"] = b"554 5.7.1 <far@example.com>: Relay access denied\r\n"
    result = smtp_provider.send(build_composed_email("far@example.com", "near@example.com"), Deadline.after(5))
    assert result.outcomes["far@example.com"].state is RecipientState.REFUSED
    assert result.outcomes["near@example.com"].state is RecipientState.ACCEPTED


def test_auth_required_for_some_recipients_is_an_operator_error(smtp_provider: Provider, sink: Sink) -> None:
    sink.behaviour.replies["b@example.com"] = b"530 5.7.0 log in first\r\n"
    result = smtp_provider.send(build_composed_email("a@example.com", "b@example.com"), Deadline.after(5))
    assert list(result.outcomes) == ["a@example.com"]
    assert result.cut_short.code == "smtp_530"
    assert result.cut_short.error_class == ErrorClass.OPERATOR
    with pytest.raises(ProviderError) as caught:
        smtp_provider.send(build_composed_email("b@example.com"), Deadline.after(5))
    assert caught.value.code == "smtp_530"
    assert caught.value.error_class == ErrorClass.OPERATOR
    assert sink.copies == {"a@example.com": 1}
