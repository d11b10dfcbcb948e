"""An httpx2 transport that sends requests through a destination's own HTTP client."""

import re
import time
from collections.abc import Callable
from dataclasses import replace
from typing import Final

import httpx2

from outbox_mail.errors import ErrorClass, FailureScope, ProviderError
from outbox_mail.events.destinations.api.sent_values import SentRequests
from outbox_mail.events.destinations.http_config import HttpConfig
from outbox_mail.events.destinations.http_secrets import iter_field_secrets, iter_header_secrets
from outbox_mail.events.destinations.http_statuses import GATEWAY_FAILURE
from outbox_mail.net.http.compression import CODINGS
from outbox_mail.net.http.refusals import get_pause_seconds, is_throttled
from outbox_mail.net.http.request import HTTP_TOKEN
from outbox_mail.net.http.response import HttpResponse
from outbox_mail.outbox.deliver.provider import Deadline
from outbox_mail.outbox.limits.throttled_calls import ThrottledRequest

MAX_RESPONSE_BYTES: Final = 10 * 1024 * 1024
RAW_RESPONSE: Final = "outbox_mail.response"
"""The key in ``httpx2.Response.extensions`` that holds the underlying ``HttpResponse``."""
ALLOW_INCOMPLETE: Final = "outbox_mail.allow_incomplete"
"""The key in ``httpx2.Request.extensions`` with which a caller that needs only the status accepts a truncated body."""

_READ_METHODS: Final = frozenset({"GET", "HEAD", "OPTIONS"})
_HEADER_VALUE: Final = re.compile(r"(?![ \t])[^\x00-\x08\x0a-\x1f\x7f]*(?<![ \t])")
_HEADER_NAME: Final = re.compile(rb"\n([^:\s]+):")
_STATUS_LINE: Final = re.compile(rb"(\S+) +\d+ ?([^\r\n]*)")

Headers = list[tuple[str, str]]
RequestSender = Callable[[httpx2.Request, Deadline], HttpResponse]
"""A function that replaces the network in previews and tests. It raises ``ProviderError`` for a network failure."""


class ApiTransport(httpx2.BaseTransport):
    """Sends the requests of one delivery attempt or login, and records whether they may have changed anything."""

    def __init__(self, config: HttpConfig, deadline: Deadline, sender: RequestSender | None = None) -> None:
        self._config, self._deadline, self._sender = config, deadline, sender
        url = httpx2.URL(config.url)
        self._origin = _get_origin(url)
        self.sent = SentRequests(url)
        self.write_count = 0
        """The number of write requests that may have taken effect."""
        self.has_attempted_write = False
        """Whether the client was used for a write, whatever its outcome."""
        self.has_unanswered_write = False
        """Whether the API may still be processing a write, because its own response never arrived in full."""
        self.has_attempted_request = False
        self.has_successful_response = False
        self.last_response: HttpResponse | None = None
        self.secrets: set[str] = set()
        """The credentials that were seen in requests and in response headers."""
        self.check_login: Callable[[], None] = lambda: None
        """Raises ``ProviderError`` if the attempt must not use the login that it has just been given."""

    def handle_request(self, request: httpx2.Request) -> httpx2.Response:
        """Send the request. A network failure raises an httpx2 exception whose cause is a ``ProviderError``."""
        if _get_origin(request.url) != self._origin:
            # The credentials, client certificate and allow list are meant for the configured origin only.
            raise ProviderError(
                "http_origin_refused",
                f"the request to {request.url.scheme}://{request.url.netloc.decode()} was not sent, because the "
                "client only connects to the scheme, host and port of the destination's url",
                error_class=ErrorClass.TRANSIENT,
            )
        headers = [(name.decode("latin-1"), value.decode("latin-1")) for name, value in request.headers.raw]
        self.secrets.update(
            iter_header_secrets(headers), iter_field_secrets(request.url.query), iter_field_secrets(request.read())
        )
        _validate_request(request.method, headers)
        self.has_attempted_request = True
        self.sent.add(request)
        response = self._send_with_token(request, _limit_codings(headers))
        self.last_response = response
        self.has_successful_response |= response.accepted
        self.secrets.update(iter_header_secrets(response.header_pairs))
        if response.accepted and not response.whole and not request.extensions.get(ALLOW_INCOMPLETE):
            text = "the response was cut off or cannot be decompressed"
            if len(response.body) >= MAX_RESPONSE_BYTES:
                text = f"the response is larger than {MAX_RESPONSE_BYTES // 2**20} MiB"
            cause = ProviderError("http_response_incomplete", text, error_class=ErrorClass.UNKNOWN)
            self.has_unanswered_write |= is_write_request(request)
            raise httpx2.ReadError(text) from cause
        return _convert_response(response)

    def wait_to_repeat(self, response: httpx2.Response, started_at: float, repeats: int, *, is_first: bool) -> bool:
        """Wait if the response says that the request was throttled. Return whether to send the request again."""
        wait = self._deadline.wait_to_repeat
        # No request is repeated after an unanswered write, because the API may still be processing that write.
        if wait is None or not response.is_client_error or self.has_unanswered_write:
            return False
        raw = response.extensions[RAW_RESPONSE]
        pause_seconds = get_pause_seconds(raw)
        if pause_seconds is None and not is_throttled(raw):
            return False
        return wait(ThrottledRequest(started_at, pause_seconds, repeats, is_first, self.write_count > 0))

    def _send_with_token(self, request: httpx2.Request, headers: Headers) -> HttpResponse:
        tokens = self._config.tokens
        if tokens is None or "authorization" in request.headers:
            return self._send(request, headers)

        def send(token: str) -> HttpResponse:
            return self._send(request, [*headers, ("Authorization", f"Bearer {token}")])

        return tokens.send_with_token(send, self._deadline)

    def _send(self, request: httpx2.Request, headers: Headers) -> HttpResponse:
        deadline = self._deadline
        if (timeout_seconds := request.extensions.get("timeout", {}).get("read")) is not None:
            deadline = replace(deadline, at=min(deadline.at, time.monotonic() + timeout_seconds))
        is_write = is_write_request(request)
        self.has_attempted_write |= is_write
        # Count the write first, so that it stays counted after an unexpected exception.
        self.write_count += is_write
        try:
            response = self._perform_request(request, headers, deadline)
        except ProviderError as error:
            was_sent = error.error_class is ErrorClass.UNKNOWN
            self.write_count -= is_write and not was_sent
            self.has_unanswered_write |= is_write and was_sent
            if deadline.remaining_seconds():
                raise (httpx2.ReadError if was_sent else httpx2.ConnectError)(str(error)) from error
            raise (httpx2.ReadTimeout if was_sent else httpx2.ConnectTimeout)(str(error)) from error
        if httpx2.codes.is_client_error(response.status) or response.status == httpx2.codes.SERVICE_UNAVAILABLE:
            self.write_count -= is_write
        if is_write and _is_gateway_failure(response):
            self.has_unanswered_write = True
        return response

    def _perform_request(self, request: httpx2.Request, headers: Headers, deadline: Deadline) -> HttpResponse:
        if self._sender:
            deadline.check_remaining("before the request was made")
            return self._sender(request, deadline)
        url = str(request.url.copy_with(userinfo=b"", fragment=None))
        return self._config.client.request(
            request.method, url, headers, request.content, deadline, max_response_bytes=MAX_RESPONSE_BYTES
        )


def is_write_request(request: httpx2.Request) -> bool:
    """Return whether the request may change data in the API."""
    return request.method not in _READ_METHODS and not request.extensions.get("read_only")


def _is_gateway_failure(response: HttpResponse) -> bool:
    """Return whether a gateway may have stopped waiting for the API. Some report that with 408 or 503."""
    if response.status == httpx2.codes.SERVICE_UNAVAILABLE:
        return "retry-after" not in response.headers
    return response.status == httpx2.codes.REQUEST_TIMEOUT or GATEWAY_FAILURE.matches(response.status)


def _get_origin(url: httpx2.URL) -> tuple[str, str, int | None]:
    return url.scheme, url.host, url.port


def _limit_codings(headers: Headers) -> Headers:
    """Remove the codings that cannot be decompressed within a size limit, such as ``br``, from ``Accept-Encoding``."""

    def limit(value: str) -> str:
        kept = [item for item in value.split(",") if item.partition(";")[0].strip().lower() in {*CODINGS, "identity"}]
        return ",".join(kept).strip() or "identity"

    return [(name, limit(value) if name.lower() == "accept-encoding" else value) for name, value in headers]


def _convert_response(response: HttpResponse) -> httpx2.Response:
    spellings = {name.decode("latin-1").lower(): name for name in _HEADER_NAME.findall(response.head)}
    headers = [
        (spellings.get(name) or name.encode("latin-1"), value.encode("latin-1"))
        for name, value in response.header_pairs
        # httpx2 would decompress the body without a size limit.
        if name != "content-encoding" or not response.body
    ]
    extensions: dict[str, object] = {RAW_RESPONSE: response}
    if status_line := _STATUS_LINE.match(response.head):
        extensions |= {"http_version": status_line[1], "reason_phrase": status_line[2]}
    return httpx2.Response(
        response.status, headers=headers, stream=httpx2.ByteStream(response.body), extensions=extensions
    )


def _validate_request(method: str, headers: Headers) -> None:
    """Reject a malformed request here, where it fails one event, rather than let it look like a broken connection."""
    invalid = [name for name, value in headers if not (HTTP_TOKEN.fullmatch(name) and _HEADER_VALUE.fullmatch(value))]
    if invalid or not HTTP_TOKEN.fullmatch(method):
        part = f"header {invalid[0][:80]!r}" if invalid else "method"
        raise ProviderError(
            "http_request_invalid",
            f"the request was not sent, because its {part} is invalid. Remove control characters and trim spaces",
            error_class=ErrorClass.TRANSIENT,
            reach=FailureScope.ONE,
        )
