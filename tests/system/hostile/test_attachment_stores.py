"""HTTP attachment stores that redirect to other servers or send unbounded bodies."""

import gzip
import socket
import threading
from collections.abc import Iterator
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import pytest

from outbox_mail.errors import AttachmentError
from outbox_mail.mail.attachments import remote
from outbox_mail.mail.attachments.stores import AttachmentStores
from outbox_mail.mail.message import AttachmentRef

# The bounds include both servers, which run in this process.
pytestmark = pytest.mark.bounds(cpu_seconds=3, memory_mb=250)


class FileServer(ThreadingHTTPServer):
    """An HTTP server for one file that redirects the paths in ``moved`` and rejects those in ``refused``."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), FileHandler)
        self.moved: dict[str, str] = {}
        self.refused: dict[str, int] = {}
        """The HTTP status for each rejected path."""
        self.asked: list[str] = []

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.server_address[1]}"


HUGE = {"/files/endless.txt": bytes(1_000_000), "/files/packed.txt": gzip.compress(bytes(10_000_000), 1)}
"""Oversized bodies, for which the server first announces the size of ``content``."""


class FileHandler(BaseHTTPRequestHandler):
    server: FileServer

    def do_HEAD(self) -> None:
        self.server.asked.append(self.path)
        location = self.server.moved.get(self.path)
        self.send_response(302 if location else self.server.refused.get(self.path, 200))
        if location:
            # Some servers use the older header name, and aiohttp follows both.
            self.send_header("URI" if "uri" in self.path else "Location", location)
        is_empty = location or "empty" in self.path or ("generated" in self.path and self.command == "HEAD")
        self.send_header("Content-Length", "0" if is_empty else "7")
        self.end_headers()

    def do_GET(self) -> None:
        if self.path in HUGE:
            self.send_response(200)
            self.send_header("Content-Encoding", "gzip" if "packed" in self.path else "identity")
            self.end_headers()
            with suppress(OSError):  # the client disconnected
                for _ in range(500):
                    self.wfile.write(HUGE[self.path])
            return
        if "strict" in self.path and "Range" in self.headers:
            self.send_error(416)
            return
        self.do_HEAD()
        if self.path not in self.server.moved and "empty" not in self.path:
            self.wfile.write(b"content")

    def log_message(self, *_: Any) -> None:
        """Suppress request logging."""


@pytest.fixture
def file_servers() -> Iterator[list[FileServer]]:
    """Two running file servers."""
    servers = [FileServer(), FileServer()]
    threads = [threading.Thread(target=server.serve_forever, args=[0.01]) for server in servers]
    for thread in threads:
        thread.start()
    yield servers
    for server, thread in zip(servers, threads, strict=True):
        server.shutdown()
        thread.join()
        server.server_close()


def test_redirect_is_followed_on_the_same_server_only(file_servers: list[FileServer]) -> None:
    store, other = file_servers
    elsewhere = f"{other.url}/files/a.txt"
    store.moved = {"/files/here.txt": "/files/there.txt", "/files/away.txt": elsewhere, "/files/uri.txt": elsewhere}
    stores = AttachmentStores([f"{store.url}/files"])

    def read(name: str) -> bytes:
        return stores.load([AttachmentRef("a.txt", "text/plain", f"{store.url}/files/{name}")])[0].data

    assert read("a.txt") == read("here.txt") == b"content"
    for name in ("away.txt", "uri.txt"):
        with pytest.raises(AttachmentError, match="not followed") as caught:
            read(name)
        assert caught.value.code == "attachment_forbidden"
    assert other.asked == []


@pytest.mark.parametrize("path", HUGE)
def test_download_stops_at_the_announced_size(file_servers: list[FileServer], path: str) -> None:
    stores = AttachmentStores([f"{file_servers[0].url}/files"])

    # The error must not be a MemoryError.
    with pytest.raises(AttachmentError, match=r"cannot currently be read \(OSError\)") as caught:
        stores.load([AttachmentRef("a.txt", "text/plain", f"{file_servers[0].url}{path}")])

    assert caught.value.code == "attachment_store_unavailable"


def test_file_is_not_assumed_empty_because_of_a_head_response(file_servers: list[FileServer]) -> None:
    store = f"{file_servers[0].url}/files"

    def read(name: str) -> bytes:
        return AttachmentStores([store]).load([AttachmentRef("a.txt", "text/plain", f"{store}/{name}")])[0].data

    assert read("empty.txt") == read("empty-strict.txt") == b""
    with pytest.raises(AttachmentError, match="does not report the file's size"):
        read("generated.txt")


def test_only_not_found_responses_count_as_missing(
    file_servers: list[FileServer], monkeypatch: pytest.MonkeyPatch
) -> None:
    name = f"2026-01-01/{'a' * 32}.pdf"
    file_servers[0].refused = {f"/down/{name}": 503, f"/gone/{name}": 404}
    gone, down = f"{file_servers[0].url}/gone", f"{file_servers[0].url}/down"

    assert AttachmentStores([gone]).remove(f"{gone}/{name}") is False
    monkeypatch.setattr(remote, "REQUEST_TIMEOUT_SECONDS", 0.2)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        for store in (down, f"http://127.0.0.1:{silent.getsockname()[1]}"):
            ref = f"{store}/{name}"
            with pytest.raises(AttachmentError) as kept:
                AttachmentStores([store]).remove(ref)
            with pytest.raises(AttachmentError) as unread:
                AttachmentStores([store]).load([AttachmentRef("a.pdf", "application/pdf", ref)], timeout_seconds=0.2)
            assert kept.value.code == unread.value.code == "attachment_store_unavailable"
