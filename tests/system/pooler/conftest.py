"""Fixtures for a real PgBouncer, if installed, in front of the test database."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urlsplit, urlunsplit

import pytest

from outbox_mail.embedded import ports

_PROGRAM = shutil.which("pgbouncer", path=f"{os.environ.get('PATH', '')}:/usr/sbin")
_READY_SECONDS = 60


def _no_prepared_statements() -> str:
    """Return the setting that disables prepared statements, which PgBouncer supports since 1.21."""
    assert _PROGRAM is not None
    said = subprocess.run([_PROGRAM, "--version"], capture_output=True, text=True, check=True).stdout
    version = re.search(r"PgBouncer (\d+)\.(\d+)", said)
    assert version is not None, said
    return "max_prepared_statements = 0\n" if (int(version[1]), int(version[2])) >= (1, 21) else ""


class Pgbouncer:
    """Transaction pooling with few server connections and no prepared statements, on a port of its own."""

    def __init__(self, folder: Path, url: str) -> None:
        target = urlsplit(url)
        self.port = ports.pick_free_port()
        self.url = urlunsplit(target._replace(netloc=f"{target.username}:{target.password}@127.0.0.1:{self.port}"))
        (folder / "users.txt").write_text(f'"{target.username}" "{target.password}"\n')
        self._config = folder / "pgbouncer.ini"
        self._config.write_text(
            f"[databases]\n* = host=127.0.0.1 port={target.port}\n"
            f"[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {self.port}\nunix_socket_dir =\n"
            f"auth_type = scram-sha-256\nauth_file = {folder / 'users.txt'}\n"
            "pool_mode = transaction\ndefault_pool_size = 3\nmax_client_conn = 200\n"
            f"{_no_prepared_statements()}server_login_retry = 1\nlog_connections = 0\nlog_disconnections = 0\n"
        )
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        assert _PROGRAM is not None
        # PgBouncer refuses to run as root.
        as_nobody = ["-u", "nobody"] if os.geteuid() == 0 else []
        self._process = subprocess.Popen(
            [_PROGRAM, *as_nobody, self._config], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        )
        deadline = time.monotonic() + _READY_SECONDS
        while ports.is_port_free(self.port):
            assert self._process.poll() is None, "pgbouncer ended at once"
            assert time.monotonic() < deadline, "pgbouncer does not listen"
            time.sleep(0.02)

    def restart_with(self, setting: str) -> None:
        """Restart PgBouncer with an extra configuration line."""
        self.end()
        with self._config.open("a") as config:
            config.write(f"{setting}\n")
        self.start()

    def end(self, number: signal.Signals = signal.SIGKILL) -> None:
        if self._process is not None:
            self._process.send_signal(number)
            self._process.wait(_READY_SECONDS)
            self._process = None


@pytest.fixture
def pooler(database_url: str) -> Iterator[Pgbouncer]:
    """A PgBouncer in front of the test's database."""
    if _PROGRAM is None:
        pytest.skip("there is no pgbouncer on this machine (Debian: apt-get install pgbouncer)")
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        folder.chmod(0o755)
        made = Pgbouncer(folder, database_url)
        made.start()
        yield made
        made.end(signal.SIGTERM)
