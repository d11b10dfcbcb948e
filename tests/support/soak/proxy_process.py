"""A ``Proxy`` in a process of its own.

Linux divides busy cores equally between sessions, and each process of the service and of PostgreSQL has its own. As
threads of the test, a dozen proxies would split one share and one GIL with the SMTP server, which then takes seconds to
answer at the start of a burst.
"""

import json
import os
import socket
import sys
from pathlib import Path
from typing import Self

from tests.support.fork_server import start_python
from tests.support.proxy import Proxy


class ProxyProcess:
    """A context manager with the URL and the faults of a ``Proxy``. Use it from one thread."""

    def __init__(self, url: str) -> None:
        ours, theirs = socket.socketpair()
        root = Path(__file__).parents[3]
        with ours, theirs, theirs.makefile("rb") as stream:
            self._channel = ours.makefile("rw")
            self._process = start_python(
                "-m", __name__, url, files=(stream, stream, sys.stderr.buffer), environ=os.environ, folder=root
            )
        self.url = self._read_reply()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._process.wait()
        self._channel.close()

    def cut(self) -> None:
        """Reset every open connection."""
        self._call("cut")

    def refuse(self) -> None:
        """Reset every open connection, and each new one."""
        self._call("refuse")

    def stall(self) -> None:
        """Accept connections but forward no data."""
        self._call("stall")

    def slow(self, seconds: float) -> None:
        """Delay data in both directions."""
        self._call("slow", seconds)

    def heal(self) -> None:
        """Clear all faults."""
        self._call("heal")

    def _call(self, method: str, *arguments: float) -> None:
        print(json.dumps([method, *arguments]), file=self._channel, flush=True)
        self._read_reply()

    def _read_reply(self) -> str:
        if line := self._channel.readline():
            return line.strip()
        raise AssertionError(f"a proxy exited unexpectedly with {self._process.wait()}")


def main() -> None:
    """Print the proxy's URL, then apply and acknowledge each call on standard input."""
    with Proxy(sys.argv[1]) as proxy:
        print(proxy.url, flush=True)
        for line in sys.stdin:
            method, *arguments = json.loads(line)
            getattr(proxy, method)(*arguments)
            print("done", flush=True)


if __name__ == "__main__":
    main()
