"""Stops an asyncio server without leaving its connections to the garbage collector."""

from __future__ import annotations

import asyncio
import contextlib
import sys


async def close_server(server: asyncio.Server) -> None:
    """Stop listening. On Python 3.13 and later, also abort every connection, including those with no handler yet."""
    with contextlib.suppress(NotImplementedError):  # The event loop of Windows has no readers.
        for listener in server.sockets:
            server.get_loop().remove_reader(listener.fileno())
    # asyncio sets up an accepted connection in its next iteration, and leaks it if the server has closed by then.
    await asyncio.sleep(0)
    server.close()
    if sys.version_info >= (3, 13):
        server.abort_clients()
