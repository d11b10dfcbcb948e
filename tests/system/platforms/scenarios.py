"""What an application does on macOS or Windows. ``test_platforms.py`` runs these tests under ``simulation.py``."""

import importlib
import io
import json
import socket
import sys
from pathlib import Path
from typing import Any

import psycopg
import pytest
import redis

from outbox_mail import Attachment, enqueue
from outbox_mail.cli import main
from outbox_mail.embedded import RedisServer
from outbox_mail.errors import AttachmentError, ConfigurationError
from outbox_mail.mail.attachments.stores import AttachmentStores
from outbox_mail.net.tcp import DeadlineSocket
from outbox_mail.testing.sink import Sink

pytestmark = pytest.mark.filterwarnings("error::EncodingWarning:outbox_mail")


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, outbox_database_url: str) -> None:
    monkeypatch.chdir(tmp_path)
    Path("templates/HELLO").mkdir(parents=True)
    for name in ("subject.txt", "body.html"):
        Path("templates/HELLO", name).write_text("Merhaba Ayşe\r\n", "utf-8-sig")
    monkeypatch.setenv("OUTBOX_MAIL_DATABASE_URL", outbox_database_url)
    monkeypatch.setenv("OUTBOX_MAIL_DEFAULT_SENDER", "shop@example.com")
    monkeypatch.setenv("OUTBOX_MAIL_ATTACHMENT_STORES", tmp_path.as_uri())
    monkeypatch.setenv("OUTBOX_MAIL_PROVIDER_URL", "folder:sent")


def run_command(command: str, status: int = 0) -> bytes:
    """Run the command with its output redirected to a file in a legacy encoding, and return that output."""
    output = io.TextIOWrapper(buffer := io.BytesIO(), "cp1252", write_through=True)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "argv", ["outbox-mail", *command.split()])
        patch.setattr(sys, "stdout", output)
        patch.setattr(sys, "stderr", output)
        with pytest.raises(SystemExit) as exited:
            main.run()
    assert exited.value.code == status, (command, buffer.getvalue())
    return buffer.getvalue()


def test_enqueue_deliver_and_inspect(outbox_database_url: str, outbox: Any, outbox_delivers: Any) -> None:
    attachment = Attachment.from_bytes(b"a\r\n\x1ab\n", filename="a.bin", store=Path.cwd().as_uri())
    with psycopg.connect(outbox_database_url) as connection:
        enqueue(connection, to="ada@example.com", template="HELLO", attachments=[attachment])
        (message_id,) = connection.execute("SELECT id FROM outbox_mail.email_messages").fetchone()

    assert outbox.mail("HELLO").subject == "Merhaba Ayşe"
    assert b"YQ0KGmIK" in outbox_delivers()[0].data
    assert b"SENT" in run_command(f"show {message_id}")
    for command in ("status", "list", "history", "providers", "events list", "person ada@example.com", "migrate"):
        run_command(command)
    run_command("templates check")
    run_command("templates push templates --by ada --reason test")


def test_smtp_and_doctor(monkeypatch: pytest.MonkeyPatch) -> None:
    with Sink() as sink:
        monkeypatch.setenv("OUTBOX_MAIL_PROVIDER_URL", sink.url)
        run_command("send-test HELLO --to ada@example.com")
        checks = json.loads(run_command("doctor --json", status=1))["checks"]

    assert len(sink.accepted) == 1
    # No service is running.
    assert {check["name"] for check in checks if check["level"] == "problem"} == {"relay", "worker", "beat"}


def test_socket_deadline() -> None:
    def get_remaining_seconds() -> float:
        if not waits:
            raise TimeoutError
        return waits.pop()

    ours, theirs = socket.socketpair()
    with ours, theirs:
        connection = DeadlineSocket(ours)
        assert connection.is_open_and_idle()
        for operation, argument in ((connection.receive, 1), (connection.send, bytes(10_000_000))):
            waits = [0.01, 0.01]
            with pytest.raises(TimeoutError):
                operation(argument, get_remaining_seconds)


def test_destinations_can_be_imported() -> None:
    for name in ("amqp", "redis_streams", "http"):
        importlib.import_module(f"outbox_mail.events.destinations.{name}")


def test_darwin_server_can_be_killed_and_restarted(tmp_path: Path) -> None:
    with RedisServer(tmp_path / "redis") as server:
        server.kill()
        server.start()
        with redis.Redis.from_url(server.url) as client:
            assert client.ping()


@pytest.mark.parametrize("command", ["dev", "run", "relay", "worker", "beat", "flower", "console", "api"])
def test_win32_services_point_to_wsl(command: str) -> None:
    assert b"WSL" in run_command(command, status=2)


def test_win32_embedded_servers_point_to_wsl(tmp_path: Path) -> None:
    with pytest.raises(ConfigurationError, match="WSL"):
        RedisServer(tmp_path / "redis").start()


def test_win32_output_is_utf8() -> None:
    assert "Ayşe".encode() in run_command("preview HELLO")


def test_win32_drive_letters(monkeypatch: pytest.MonkeyPatch) -> None:
    # On Linux, a path with a drive letter is relative to the current folder.
    Path("C:/My Files").mkdir(parents=True)
    store = "file:///C:/My Files"
    stores = AttachmentStores([store])
    ref = Attachment.from_bytes(b"x", filename="a.txt", store=store).storage_ref

    assert list(stores.list_managed_files(store, -10)) == [ref]
    assert stores.can_remove(ref)
    assert stores.remove(ref) is True
    assert stores.remove(ref) is False
    monkeypatch.setenv("OUTBOX_MAIL_PROVIDER_URL", "folder:///C:/sent")
    run_command("send-test HELLO --to ada@example.com")
    assert len(list(Path("C:/sent/new").iterdir())) == 1


@pytest.mark.parametrize("name", ["link/HELLO/body.html", "D:/a", "a.txt:stream", "NUL", "com1.txt", ".. /a", "a."])
def test_win32_paths_stay_inside_the_store(name: str, tmp_path: Path) -> None:
    Path("store").mkdir()
    Path("store/link").symlink_to(tmp_path / "templates")
    store = (tmp_path / "store").as_uri()
    stores = AttachmentStores([store], owned=[store])

    for operation in (stores.remove, lambda ref: stores.has_file(ref, timeout_seconds=60)):
        with pytest.raises(AttachmentError) as caught:
            operation(f"{store}/{name}")
        assert caught.value.code == "attachment_forbidden"
