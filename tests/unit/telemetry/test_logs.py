"""Log output has one line per record and contains no secrets or personal data."""

import io
import json
import logging
import os
import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, get_args
from uuid import UUID, uuid4

import pytest

from outbox_mail.outbox import signals
from outbox_mail.outbox.signals import Signal
from outbox_mail.telemetry.json_formatter import collect_log_fields
from outbox_mail.telemetry.log_signals import LEVELS, SignalLogger, get_log_event_name
from outbox_mail.telemetry.logs import configure_logging
from outbox_mail.telemetry.redact import redact
from outbox_mail.text import HIDDEN, redact_text


@pytest.fixture
def root_logger() -> Iterator[None]:
    """Restore the root logger after the test."""
    root = logging.getLogger()
    handlers, level = root.handlers[:], root.level
    yield
    root.handlers[:] = handlers
    root.setLevel(level)
    logging.captureWarnings(capture=False)


def lines(stream: io.StringIO) -> list[dict[str, Any]]:
    return [json.loads(line) for line in stream.getvalue().splitlines()]


def raise_with(text: str) -> None:
    raise ValueError(text)


def test_record_is_one_line_of_json_with_its_fields(root_logger: None) -> None:
    stream = io.StringIO()
    configure_logging("INFO", "json", stream)
    id_ = uuid4()

    SignalLogger()(signals.Failed(id_, "ORDER", "smtp_550", 3))

    (line,) = lines(stream)
    assert line["event"] == "failed"
    assert line["message_id"] == str(id_)
    assert line["level"] == "error"
    assert line["error_code"] == "smtp_550"
    assert line["attempts"] == 3
    assert line["timestamp"].endswith("Z")


@pytest.mark.parametrize(
    ("created", "timestamp"),
    [
        (1_800_000_000.0, "2027-01-15T08:00:00.000000Z"),
        (1_800_000_000.000042, "2027-01-15T08:00:00.000042Z"),
        (1_800_000_000.0000014, "2027-01-15T08:00:00.000001Z"),
        (1_800_000_000.9999998, "2027-01-15T08:00:01.000000Z"),
    ],
)
def test_timestamp_is_in_utc_with_microseconds(created: float, timestamp: str) -> None:
    assert collect_log_fields(logging.makeLogRecord({"created": created}))["timestamp"] == timestamp


@pytest.mark.parametrize("value", [123456, "hunter2"])
def test_plain_value_of_a_sensitive_field_is_hidden(value: object) -> None:
    assert collect_log_fields(logging.makeLogRecord({"password": value}))["password"] == HIDDEN


def test_record_has_channel_and_only_email_has_template_field(caplog: pytest.LogCaptureFixture) -> None:
    bus = signals.Signals([SignalLogger()])

    for each in (bus, bus.for_channel("events")):
        each.emit(signals.Failed(uuid4(), "K", "c", 1))

    mail, event = (vars(record) for record in caplog.records)
    assert mail["channel"] == "mail"
    assert mail["template"] == "K"
    assert event["channel"] == "events"
    assert event["kind"] == "K"
    assert "template" not in event


def test_third_party_records_are_formatted_and_redacted(root_logger: None) -> None:
    stream = io.StringIO()
    configure_logging("INFO", "json", stream)

    logging.getLogger("celery.worker").info("Connected to %s", "redis://:hunter2@127.0.0.1:6379/0")

    (line,) = lines(stream)
    assert line["event"] == "Connected to redis://***@127.0.0.1:6379/0"
    assert line["logger"] == "celery.worker"


def test_traceback_omits_addresses_and_row_data(root_logger: None) -> None:
    stream = io.StringIO()
    configure_logging("INFO", "json", stream)
    text = "ayse@example.com\nDETAIL:  Failing row contains (1, secret stuff)."
    try:
        raise_with(text)
    except ValueError:
        logging.getLogger("x").exception("it_broke")

    (line,) = lines(stream)
    assert "ValueError: ***@example.com" in line["exception"]
    assert "secret stuff" not in line["exception"]


def test_text_format_escapes_control_characters(root_logger: None) -> None:
    stream = io.StringIO()
    configure_logging("INFO", "console", stream)

    logging.getLogger("x").warning("seen\n\x1b[31mforged", extra={"reason": "a\r\n\x9b2J"})

    assert stream.getvalue().count("\n") == 1
    assert "\x1b[31m" not in stream.getvalue()
    assert "\x9b" not in stream.getvalue()
    assert "\\x1b[31mforged" in stream.getvalue()


def test_failing_str_does_not_drop_the_record(root_logger: None) -> None:
    class Broken:
        def __str__(self) -> str:
            raise RuntimeError

    stream = io.StringIO()
    configure_logging("INFO", "json", stream)
    logging.getLogger("x").warning("seen", extra={"thing": Broken()})

    (line,) = lines(stream)
    assert line["thing"] == "(Broken, whose str() raises RuntimeError)"


@pytest.mark.parametrize("kind", LEVELS, ids=lambda kind: kind.__name__)
def test_every_signal_is_logged_under_its_name(kind: type[Signal], caplog: pytest.LogCaptureFixture) -> None:
    import dataclasses

    made = {UUID: uuid4(), str: "x", int: 2, float: 0.123456789, bool: False}
    signal = kind(**{field.name: made[(get_args(field.type) or [field.type])[0]] for field in dataclasses.fields(kind)})
    with caplog.at_level(logging.DEBUG):
        SignalLogger()(signal)

    (record,) = caplog.records
    assert record.message == get_log_event_name(kind)


def test_every_signal_has_a_log_level() -> None:
    emitted = {kind for kind in vars(signals).values() if isinstance(kind, type) and issubclass(kind, Signal)}
    assert set(LEVELS) == emitted - {Signal, signals.ChannelSignal, signals.MessageSignal}


@pytest.mark.parametrize(
    "signal", [signals.Reaped(0, 0), signals.Retained("SENT", 0, archived=False), signals.FilesRemoved(0, 0)]
)
def test_empty_signal_is_not_logged(signal: Signal, caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.DEBUG):
        SignalLogger()(signal)
    assert caplog.records == []


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("amqp://user:p@ss@host/x", "amqp://***@host/x"),
        ("https://token@api.example.com/v1", "https://***@api.example.com/v1"),
        ("password=hunter2 next", "password=*** next"),
        ('{"api_key": "hunter 2"}', '{"api_key": ***}'),
        ("Authorization: Bearer abc.def", "Authorization: ***"),
        ("to Ayşe <ayse.y@xn--rnek-5qa.com>", "to Ayşe <***@xn--rnek-5qa.com>"),
        ("ayşe@örnek.com failed", "***@örnek.com failed"),
        ("celery@worker1 ready", "celery@worker1 ready"),
        ("nothing to hide", "nothing to hide"),
    ],
)
def test_secrets_and_addresses_are_redacted_by_pattern(text: str, shown: str) -> None:
    assert redact_text(text) == shown


def test_sensitive_keys_are_redacted_at_any_depth() -> None:
    assert redact({"a": {"smtp_password": "x", "to": ["a"], "provider_url": "smtp://u:p@h"}, "n": 1}) == {
        "a": {"smtp_password": "***", "to": "***", "provider_url": "smtp://***@h"},
        "n": 1,
    }


def test_unbounded_values_are_truncated() -> None:
    deep: Any = "x"
    for _ in range(5000):
        deep = [deep]
    assert "…" in str(redact(deep))
    assert len(redact_text("a" * 10_000_000)) < 30_000
    assert redact(b"secret bytes") == "(12 bytes)"


def test_concurrent_lines_are_not_interleaved(root_logger: None) -> None:
    reader, writer = os.pipe()
    with os.fdopen(writer, "w") as stream, ThreadPoolExecutor(8) as pool, os.fdopen(reader) as read:
        configure_logging("INFO", "json", stream)
        log = logging.getLogger("outbox_mail")
        for number in range(500):
            pool.submit(log.info, "event", extra={"number": number, "more": "x" * 60})
        numbers = [json.loads(read.readline())["number"] for _ in range(500)]

    assert sorted(numbers) == list(range(500))


def test_slow_or_closed_pipe_raises_no_error(root_logger: None, capsys: pytest.CaptureFixture[str]) -> None:
    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    with os.fdopen(writer, "w") as stream:
        configure_logging("INFO", "json", stream)
        for _ in range(100):
            logging.getLogger("outbox_mail").info("event", extra={"more": "x" * 10_000})
        os.close(reader)
        logging.getLogger("outbox_mail").info("event")

    # Both failures occurred, and the logging module printed them instead of raising them.
    printed = capsys.readouterr().err
    assert "BlockingIOError" in printed
    assert "BrokenPipeError" in printed


def test_handler_filter_applies_to_files(root_logger: None, tmp_path: Path) -> None:
    with (tmp_path / "log").open("w") as stream:
        configure_logging("INFO", "json", stream)
        logging.getLogger().handlers[0].addFilter(lambda record: record.getMessage() != "noise")
        for event in ("noise", "event"):
            logging.getLogger("outbox_mail").info(event)

    (line,) = (tmp_path / "log").read_text().splitlines()
    assert json.loads(line)["event"] == "event"


def test_unencodable_character_is_escaped(root_logger: None, tmp_path: Path) -> None:
    with (tmp_path / "log").open("w", encoding="ascii") as stream:
        configure_logging("INFO", "console", stream)
        logging.getLogger("outbox_mail").info("Ayşe")

    assert "Ay\\u015fe" in (tmp_path / "log").read_text(encoding="ascii")


@pytest.mark.parametrize("log_format", ["json", "console"])
def test_process_without_a_standard_error_starts_and_logs_nothing(
    root_logger: None, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, log_format: Any
) -> None:
    monkeypatch.setattr("sys.stderr", None)
    configure_logging(log_format=log_format)
    logging.getLogger("outbox_mail.test").warning("nobody_hears")

    printed = capfd.readouterr()
    assert printed.out == ""
    assert printed.err == ""


class Proxy:
    """A stream with no file descriptor or encoding, like Celery's proxy for the standard streams."""

    def __init__(self) -> None:
        self.written = ""

    def write(self, text: str) -> None:
        self.written += text

    def flush(self) -> None: ...

    def fileno(self) -> None: ...


def test_logs_to_stream_without_file_descriptor(root_logger: None) -> None:
    proxy: Any = Proxy()
    configure_logging(stream=proxy)
    logging.getLogger("outbox_mail.test").warning("heard")
    assert json.loads(proxy.written)["event"] == "heard"


@pytest.mark.parametrize("is_terminal", [False, True])
def test_console_format_aligns_sorts_quotes_and_redacts(root_logger: None, is_terminal: bool) -> None:
    stream: Any = io.StringIO()
    stream.isatty = lambda: is_terminal
    configure_logging("INFO", "console", stream)

    fields = {"reason": "timed out", "password": "hunter2", "code": "smtp_421", "attempts": [1]}
    logging.getLogger("app").error("failed", extra=fields, exc_info=ValueError("ayse@example.com\n\x9b"))

    text, style_count = re.subn(r"\x1b\[[\d;]+m", "", stream.getvalue())
    assert bool(style_count) == is_terminal
    assert text.partition("Z ")[2].splitlines() == [
        "[error    ] failed                         [app] attempts=[1] code=smtp_421 password=*** reason='timed out'",
        "ValueError: ***@example.com",
        "\\x9b",
    ]
