"""Serves the unsubscribe page over ASGI, for any way of reaching the database."""

import asyncio
import re
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final
from urllib.parse import parse_qs

from outbox_mail.operations.unsubscribe import pages
from outbox_mail.operations.unsubscribe.requests import (
    MAX_BODY_BYTES,
    UNDO_FIELD,
    build_statements,
    find_refusal,
    report_database_error,
)
from outbox_mail.operations.unsubscribe.subscription import Subscription, SubscriptionStatements

Receive = Callable[[], Awaitable[Mapping[str, Any]]]
Send = Callable[[dict[str, Any]], Awaitable[None]]
Transaction = Callable[[SubscriptionStatements], Awaitable[Subscription | None]]
"""A function that runs statements and commits, without blocking the event loop."""

_READ_SECONDS: Final = 30
_UNDO_PART: Final = re.compile(rf'^(?i:content-disposition: *form-data; *name)="?{UNDO_FIELD}"?[;\r\n]', re.MULTILINE)


class UnsubscribeEndpoint:
    """An ASGI application that takes the last segment of the path as the token, so it can be mounted anywhere."""

    def __init__(self, run_transaction: Transaction, template: pages.Template | None) -> None:
        self._run_transaction, self._template = run_transaction, template

    async def __call__(self, scope: Mapping[str, Any], receive: Receive, send: Send) -> None:
        """Answer one request."""
        if scope["type"] != "http":
            return
        page = await self._answer(scope, receive)
        headers = {**page.headers, "Content-Length": str(len(page.body))}
        encoded = [(name.lower().encode(), value.encode()) for name, value in headers.items()]
        await send({"type": "http.response.start", "status": page.status.value, "headers": encoded})
        await send({"type": "http.response.body", "body": b"" if scope["method"] == "HEAD" else page.body})

    async def _answer(self, scope: Mapping[str, Any], receive: Receive) -> pages.Page:
        method, token = scope["method"], scope["path"].rpartition("/")[2]
        headers = {name: value.decode("latin-1") for name, value in scope["headers"]}
        if refusal := find_refusal(method, token, headers.get(b"content-length", "")):
            return refusal
        body = await _read_body(receive) if method == "POST" else b""
        if body is None:
            return pages.INCOMPLETE
        if len(body) > MAX_BODY_BYTES:
            return pages.TOO_LARGE
        is_undo = _has_undo_field(headers.get(b"content-type", ""), body.decode("latin-1"))
        try:
            subscription = await self._run_transaction(build_statements(method, token, is_undo=is_undo))
        except Exception as error:  # noqa: BLE001 - drivers and pools have no common exception
            return report_database_error(error)
        if self._template is None:
            return pages.render_page(subscription, None)
        # A template reads the files that it extends.
        return await asyncio.to_thread(pages.render_page, subscription, self._template)


async def _read_body(receive: Receive) -> bytes | None:
    """Return the body, or enough of it to exceed the limit. Return None if the client leaves or stalls."""
    body = b""
    try:
        async with asyncio.timeout(_READ_SECONDS):
            while (message := await receive())["type"] == "http.request":
                body += bytes(message.get("body", b""))
                if not message.get("more_body") or len(body) > MAX_BODY_BYTES:
                    return body
    except TimeoutError:
        pass
    return None


def _has_undo_field(content_type: str, body: str) -> bool:
    match content_type.partition(";")[0].strip().lower():
        case "application/x-www-form-urlencoded":
            return UNDO_FIELD in parse_qs(body, keep_blank_values=True)
        case "multipart/form-data":
            return _UNDO_PART.search(body) is not None
        case _:
            return False
