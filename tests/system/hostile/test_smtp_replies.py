"""Slow, malformed and endless SMTP replies take bounded time and memory."""

import socket
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from outbox_mail.errors import ErrorClass
from outbox_mail.mail.providers.base import Deadline, Provider
from outbox_mail.testing.sample_emails import build_composed_email
from outbox_mail.testing.sink import Fault, FaultAction, Sink, SmtpStep
from tests.support.failing_sends import send_expecting_error, send_to_stalled_server
from tests.support.fixtures.smtp import behaviour, connect, sink, smtp_provider

__all__ = ["behaviour", "connect", "sink", "smtp_provider"]

Connect = Callable[[str], Provider]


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
    began_at = time.monotonic()
    assert send_to_stalled_server(drip, sink, smtp_provider).error_class is error_class
    assert time.monotonic() - began_at < 15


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
    error = send_expecting_error(smtp_provider)
    expected = ErrorClass.UNKNOWN if step is SmtpStep.ACCEPTED else ErrorClass.UNAVAILABLE
    assert error.error_class is expected
    assert error.code in {"outcome_unknown", "smtp_protocol_error"}
    smtp_provider.send(build_composed_email(), Deadline.after(60))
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


@pytest.mark.bounds(cpu_seconds=1, memory_mb=50)
def test_hostile_reply_text_is_truncated_and_sanitised(smtp_provider: Provider, sink: Sink) -> None:
    hostile = "550 \x1b[31mred\x07\x00 \u202egnp.exe \u2028" + "x" * 3000
    sink.behaviour.replies["a@example.com"] = hostile.encode() + b" \xff\xfe\r\n"
    result = smtp_provider.send(build_composed_email("a@example.com"), Deadline.after(60))
    text = result.outcomes["a@example.com"].text
    assert len(text) <= 800
    assert text.isprintable()
    assert text.startswith("[31mred gnp.exe xxx")
    sink.behaviour.faults.append(Fault(SmtpStep.MAIL, FaultAction.REPLY, hostile.encode() + b"\r\n", times=None))
    error = send_expecting_error(smtp_provider)
    assert error.code == "smtp_550"
    assert str(error).isprintable()
    assert len(str(error)) < 900
