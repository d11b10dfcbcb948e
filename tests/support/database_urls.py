"""URLs of a database that is down, and of one that may be slow to answer."""

import socket
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def reserve_refusing_url(password: str = "secret") -> Iterator[str]:
    """Yield a database URL whose port refuses connections, and which no other test can take in the meantime."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield f"postgresql://nobody:{password}@127.0.0.1:{reserved.getsockname()[1]}/none"


def extend_connect_timeout(url: str) -> str:
    """Override the short connect timeout of monitoring queries, which a busy machine can exceed."""
    separator = "&" if "?" in url else "?"
    return f"{url}{separator}connect_timeout=60"
