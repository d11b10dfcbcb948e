"""The parts that measurements put on a stage: private servers, the service's processes, and the peers' environment."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import tempfile
import venv
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from outbox_mail.embedded import PostgresServer, RedisServer
from outbox_mail.embedded.process import spawn
from outbox_mail.operations.migrate import migrate

ROOT = Path(__file__).parent.parent
PEERS = Path(__file__).parent / "peers"
_PEERS_ENVIRONMENT = ROOT / ".venv-bench"
_LEAVE_SECONDS = 15
_LOG_CHARS = 3000


@dataclass(frozen=True, slots=True)
class Stage:
    """A durable PostgreSQL with the outbox's tables, a Redis, and a folder that is gone afterwards."""

    postgres: PostgresServer
    broker: RedisServer
    folder: Path

    def environment(self, **more: str) -> dict[str, str]:
        """What the service's processes read, with the settings' own defaults; nothing of the caller's installation."""
        clean = {key: value for key, value in os.environ.items() if not key.startswith("OUTBOX_MAIL_")}
        return clean | {
            "OUTBOX_MAIL_DATABASE_URL": self.postgres.url,
            "OUTBOX_MAIL_BROKER_URL": self.broker.url,
            "OUTBOX_MAIL_PROVIDER_URL": "console://",
            "OUTBOX_MAIL_TEMPLATES": str(self.folder),
            **more,
        }

    @contextmanager
    def running(self, command: Sequence[str], environment: Mapping[str, str]) -> Iterator[subprocess.Popen[bytes]]:
        """A process for as long as the block lasts, and no longer than this one.

        When the block fails, the end of its log is added to the error.
        """
        descriptor, name = tempfile.mkstemp(dir=self.folder, suffix=".log")
        path = Path(name)
        with os.fdopen(descriptor, "wb") as log:
            # In a session of its own, as a service manager has it: Linux shares out processors by session.
            process = spawn(command, log=log, death_signal=signal.SIGKILL, environ=environment, folder=ROOT)
        try:
            yield process
        except TimeoutError as error:
            raise TimeoutError(f"{error}\n{path.read_text(errors='replace')[-_LOG_CHARS:]}") from None
        finally:
            end(process)


@contextmanager
def stage() -> Iterator[Stage]:
    """PostgreSQL keeps its defaults: fsync and synchronous_commit are on."""
    with tempfile.TemporaryDirectory(prefix="outbox-bench-") as name:
        folder = Path(name)
        folder.chmod(0o755)
        with PostgresServer(folder / "postgres") as postgres, RedisServer(folder / "redis") as broker:
            migrate(postgres.url)
            yield Stage(postgres, broker, folder)


def peers_python() -> Path:
    """The interpreter of the peers' environment, which is made when it is not there or its list has changed."""
    wanted = (PEERS / "requirements.txt").read_text()
    python, made = _PEERS_ENVIRONMENT / "bin" / "python", _PEERS_ENVIRONMENT / "installed.txt"
    if not (python.exists() and made.exists() and made.read_text() == wanted):
        print("Installing the peers into .venv-bench (once)", file=sys.stderr)
        venv.create(_PEERS_ENVIRONMENT, with_pip=True, clear=True)
        pip = [str(python), "-m", "pip", "install", "--quiet", "--disable-pip-version-check"]
        subprocess.run([*pip, "--requirement", str(PEERS / "requirements.txt")], check=True, stdout=sys.stderr)
        made.write_text(wanted)
    return python


def end(process: subprocess.Popen[bytes]) -> None:
    """Have a process leave, by force if it won't."""
    process.terminate()
    try:
        process.wait(_LEAVE_SECONDS)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()
