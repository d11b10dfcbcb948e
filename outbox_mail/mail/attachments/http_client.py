"""An HTTP client for downloading attachments, which blocks cross-origin redirects and limits response sizes.

Blocking these redirects prevents server-side request forgery (SSRF) against the workers' private network.
"""

from typing import Any, Final

import aiohttp
from yarl import URL

from outbox_mail.errors import AttachmentError

_HTTPS_UPGRADE_PORTS: Final = (80, 443)
_CHUNK_BYTES: Final = 1 << 18


class _BoundedResponse(aiohttp.ClientResponse):
    """An HTTP response that limits how much of its body is read.

    The file may have grown since its size was checked, or the server may never stop sending data.
    """

    async def read(self) -> bytes:
        """Return the response body. Stop reading if the server sends more than the ``Range`` header requested."""
        last = self.request_info.headers.get("Range", "").rpartition("-")[2]
        if not last:
            return await super().read()
        received = bytearray()
        async for chunk in self.content.iter_chunked(_CHUNK_BYTES):
            received += chunk
            if len(received) > int(last) + 1:
                self.close()
                break
        return bytes(received)


async def create_http_client(*, trace_configs: Any = None, **options: Any) -> aiohttp.ClientSession:
    """Create an aiohttp session for fsspec that blocks cross-origin redirects and limits response sizes."""
    redirect_guard = aiohttp.TraceConfig()
    redirect_guard.on_request_redirect.append(_check_redirect)
    # Disable compression to prevent decompression bombs.
    options["headers"] = {"Accept-Encoding": "identity", **(options.get("headers") or {})}
    return aiohttp.ClientSession(
        trace_configs=[*(trace_configs or ()), redirect_guard],
        response_class=_BoundedResponse,
        auto_decompress=False,
        **options,
    )


async def _check_redirect(_session: object, _context: object, redirect: aiohttp.TraceRequestRedirectParams) -> None:
    source = redirect.url
    headers = redirect.response.headers
    # Resolve the target the same way aiohttp does.
    target = source.join(URL(headers.get("Location") or headers.get("URI", "")))
    is_same = (target.scheme, target.host, target.port) == (source.scheme, source.host, source.port)
    if not is_same and not (
        target.scheme == "https" and target.host == source.host and (source.port, target.port) == _HTTPS_UPGRADE_PORTS
    ):
        raise AttachmentError(
            "attachment_forbidden",
            f"the server redirects to {target.host}, and cross-origin redirects are not followed. Copy the file to "
            "an allowed store, or use its final URL and add that location to OUTBOX_MAIL_ATTACHMENT_STORES",
        )
