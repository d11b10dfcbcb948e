"""The client for stores on the web: it stays on their server, and reads no more than it asked for.

A redirect could lead into a network that the workers alone can reach, and whoever writes rows chooses the path.
"""

from __future__ import annotations

from typing import Any, Final

import aiohttp
from yarl import URL

from outbox_mail.errors import AttachmentError

_UPGRADE: Final = (80, 443)
_PIECE_BYTES: Final = 1 << 18


class _Answer(aiohttp.ClientResponse):
    """Its file may have grown since its size was asked, or have no end."""

    async def read(self) -> bytes:
        """The body. If it is longer than the request's ``Range``, only a piece more than that."""
        last = self.request_info.headers.get("Range", "").rpartition("-")[2]
        if not last:
            return await super().read()
        received = bytearray()
        async for piece in self.content.iter_chunked(_PIECE_BYTES):
            received += piece
            if len(received) > int(last) + 1:
                self.close()
                break
        return bytes(received)


async def client_that_stays(*, trace_configs: Any = None, **options: Any) -> aiohttp.ClientSession:
    """What fsspec reads ``http://`` and ``https://`` with: its own client, but for such redirects and answers."""
    staying = aiohttp.TraceConfig()
    staying.on_request_redirect.append(_stay)
    # Nothing to unpack: a small answer may not become a large one.
    options["headers"] = {"Accept-Encoding": "identity", **(options.get("headers") or {})}
    return aiohttp.ClientSession(
        trace_configs=[*(trace_configs or ()), staying], response_class=_Answer, auto_decompress=False, **options
    )


async def _stay(_session: object, _context: object, asked: aiohttp.TraceRequestRedirectParams) -> None:
    at = asked.url
    headers = asked.response.headers
    # As aiohttp finds it.
    to = at.join(URL(headers.get("Location") or headers.get("URI", "")))
    is_same = (to.scheme, to.host, to.port) == (at.scheme, at.host, at.port)
    if not is_same and not (to.scheme == "https" and to.host == at.host and (at.port, to.port) == _UPGRADE):
        raise AttachmentError(
            "attachment_forbidden",
            f"its server sends the request on to {to.host}, and that is not followed. Copy the file, or refer to it "
            "there and name the place in OUTBOX_MAIL_ATTACHMENT_STORES",
        )
