"""An HTTP server that takes every event at once, as cheaply as one can in Python: it must not be what is measured.

``python -m benchmarks.http_sink --journal FILE`` prints its port. In the journal an event's recipient is its entity and
its number there: ``order/42 7``.
"""

from __future__ import annotations

import re
from typing import Final

from benchmarks import smtp_sink

_LENGTH: Final = re.compile(rb"\r\ncontent-length: *([0-9]+)", re.IGNORECASE)
_SUBJECT: Final = re.compile(rb'"subject":"([^"]+)"')
_SEQUENCE: Final = re.compile(rb'"subjectsequence":"([0-9]+)"')


class HttpSink(smtp_sink.Sink):
    """It reads requests that have a length, and keeps all connections."""

    welcome = b""
    accepted = b"HTTP/1.1 204 No Content\r\n\r\n"

    def read(self, client: smtp_sink.Client) -> None:
        """Answer each request that is whole."""
        while (end := client.received.find(b"\r\n\r\n") + 4) > 3:
            length = _LENGTH.search(client.received, 0, end)
            whole = end + int(length[1] if length else 0)
            if len(client.received) < whole:
                return
            subject, sequence = (each.search(client.received, end, whole) for each in (_SUBJECT, _SEQUENCE))
            assert subject is not None
            assert sequence is not None
            client.recipient = b"%b %b" % (subject[1], sequence[1])
            del client.received[:whole]
            self.take(client)


if __name__ == "__main__":
    smtp_sink.main(HttpSink)
