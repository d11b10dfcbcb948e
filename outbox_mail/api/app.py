"""The API's Starlette application: routing, authentication and rate limiting."""

import asyncio
import logging
import re
import time
import traceback
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from contextvars import Context
from functools import partial
from pathlib import Path
from typing import Any, Final
from uuid import UUID

from opentelemetry import context, propagate
from pydantic import BaseModel
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import HTMLResponse, JSONResponse, Response
from starlette.routing import Mount, Route

from outbox_mail.api.feedback_webhooks import FeedbackWebhook
from outbox_mail.api.json_body import drain_body, parse_json, read_body, read_raw_body
from outbox_mail.api.openapi import build_openapi_document, render_reference_page
from outbox_mail.api.problem_details import ApiProblem
from outbox_mail.api.rate_limit import CallerRateLimiter
from outbox_mail.api.response_models import CancellationResult, build_event_status_response, build_status_response
from outbox_mail.api.service import RETRY_AFTER_SECONDS, ApiService, build_service_unavailable_error
from outbox_mail.api.status_lists import parse_list_query
from outbox_mail.net.asgi_server import is_local_request
from outbox_mail.operations.auth.api_tokens import ApiCaller, ApiTokenRegistry
from outbox_mail.operations.unsubscribe.asgi_endpoint import UnsubscribeEndpoint
from outbox_mail.operations.unsubscribe.pages import Template
from outbox_mail.operations.unsubscribe.subscription import Subscription, SubscriptionStatements
from outbox_mail.outbox.signals import Answered, Signals

Endpoint = Callable[[Request], Awaitable[Response]]

_QUEUE_SECONDS: Final = 10
"""The maximum time a request waits for a free thread."""
_HEALTH_CACHE_SECONDS: Final = 1.0
_MAX_BATCH_SIZE: Final = 1000
_RETRYABLE_STATUSES: Final = frozenset({408, 500, 503})
_QUOTED: Final = re.compile(r'"((?:[^"\\]|\\["\\])*)"')
_PATH_PREFIX: Final = re.compile(r"(?:/[\w~-][\w.~-]*)+", re.ASCII)
_PAGE_HEADERS: Final = {
    "Content-Security-Policy": "default-src 'none'; style-src 'self'; base-uri 'none'; frame-ancestors 'none'"
}
_log = logging.getLogger(__name__)


def create_app(
    service: ApiService,
    callers: ApiTokenRegistry | ApiCaller,
    signals: Signals,
    *,
    threads: int,
    webhooks: Iterable[FeedbackWebhook] = (),
    unsubscribe_template: Template | None = None,
) -> Starlette:
    """Create the Starlette application for the HTTP API.

    If ``callers`` is a single ``ApiCaller`` instead of a registry, the API requires no token and accepts only local
    requests. Each of the ``webhooks`` gets a route, which is authenticated by the webhook's own secrets. The
    unsubscribe page is public.
    """
    api = _ApiEndpoints(service, callers, signals, threads)
    style = Path(__file__).with_name("style.css").read_text("utf-8")

    async def serve_reference_page(_: Request) -> Response:
        return HTMLResponse(render_reference_page(), headers=_PAGE_HEADERS)

    async def serve_stylesheet(_: Request) -> Response:
        return Response(style, media_type="text/css")

    async def serve_openapi_document(_: Request) -> Response:
        return JSONResponse(build_openapi_document())

    async def handle_routing_error(_: Request, error: Exception) -> Response:
        status = error.status_code if isinstance(error, HTTPException) else 500
        detail = "Unknown path" if status == 404 else "Method not allowed for this path"
        return ApiProblem(
            status, f"{detail}. GET / lists the endpoints", headers=getattr(error, "headers", None)
        ).to_response()

    routes: dict[tuple[str, str], Endpoint] = {
        ("POST", "/messages"): api.enqueue,
        ("GET", "/messages"): api.list_messages,
        ("POST", "/messages/cancel"): api.cancel,
        ("GET", "/messages/{id}"): api.get_message,
        ("POST", "/events"): api.emit,
        ("GET", "/events"): api.list_events,
        ("GET", "/events/{id}"): api.get_event,
        ("GET", "/health"): api.check_health,
        ("GET", "/openapi.json"): serve_openapi_document,
        ("GET", "/style.css"): serve_stylesheet,
        ("GET", "/"): serve_reference_page,
    }
    for webhook in webhooks:
        routes["POST", f"/feedback/{webhook.provider}"] = partial(api.receive_feedback, webhook)
    app = Starlette(
        routes=[
            *(Route(path, api.wrap_endpoint(handle), methods=[method]) for (method, path), handle in routes.items()),
            Mount("/unsubscribe", UnsubscribeEndpoint(api.follow_unsubscribe_link, unsubscribe_template)),
        ],
        exception_handlers={HTTPException: handle_routing_error},
        lifespan=api.lifespan,
    )
    # Few clients resend the body after a redirect.
    app.router.redirect_slashes = False
    return app


class _ApiEndpoints:
    def __init__(
        self, service: ApiService, callers: ApiTokenRegistry | ApiCaller, signals: Signals, threads: int
    ) -> None:
        self._service, self._callers, self._signals = service, callers, signals
        self._rate_limiter = CallerRateLimiter()
        self._threads = ThreadPoolExecutor(threads, thread_name_prefix="api")
        self._free = asyncio.Semaphore(threads)
        # A cancellation may wait for a lock, so half of the threads are kept for other requests.
        self._free_for_cancellations = asyncio.Semaphore(max(1, threads // 2))
        # Anyone can request the unsubscribe page, which must not take all the threads either.
        self._free_for_links = asyncio.Semaphore(max(1, threads // 4))
        self._health_lock = asyncio.Lock()
        self._health_checked_at = 0.0
        self._health_problem: ApiProblem | None = None

    @asynccontextmanager
    async def lifespan(self, _: Starlette) -> AsyncIterator[None]:
        """At shutdown, wait for running requests to commit, then close the database connections."""
        yield
        self._threads.shutdown()
        self._service.close()

    def wrap_endpoint(self, endpoint: Endpoint) -> Endpoint:
        """Wrap an endpoint so that exceptions become error responses.

        For authenticated endpoints, also send a signal with the response status and duration.
        """

        async def handle(request: Request) -> Response:
            began_at = time.monotonic()
            try:
                response = await endpoint(request)
            except ApiProblem as problem:
                response = _build_error_response(request, problem)
            except Exception as error:  # noqa: BLE001 - no caller may see a traceback
                # Log only the location, because the error message may contain request data.
                frames = traceback.extract_tb(error.__traceback__)
                own = [frame for frame in frames if "outbox_mail" in frame.filename][-1]
                location = {"file": own.filename, "line": own.lineno}
                _log.error("request_failed", extra={"error": type(error).__name__, **location})
                response = _build_error_response(request, ApiProblem(500, "Internal server error. See the service log"))
            if hasattr(request.state, "caller"):
                seconds = time.monotonic() - began_at
                self._signals.emit(Answered(request.state.caller, response.status_code, seconds))
            return response

        return handle

    async def enqueue(self, request: Request) -> Response:
        return await self._handle_post(request, self._service.enqueue, "messages")

    async def emit(self, request: Request) -> Response:
        return await self._handle_post(request, self._service.emit, "events")

    async def cancel(self, request: Request) -> Response:
        try:
            caller = self._authenticate(request)
            body = await read_body(request)
        except ApiProblem:
            await drain_body(request)
            raise
        async with _occupy_slot(self._free_for_cancellations):
            result = await self._run_in_thread(lambda: self._service.cancel(caller, parse_json(body)))
        return _build_json_response(CancellationResult(cancelled=result.cancelled, too_late=result.too_late))

    async def receive_feedback(self, webhook: FeedbackWebhook, request: Request) -> Response:
        """Authenticate a provider's notifications, and respond with 200 after they have been committed."""
        request.state.caller = f"feedback:{webhook.provider}"
        request.state.retry_status = webhook.retry_status
        try:
            if not webhook.is_signed:
                webhook.check_password(request.headers)
            # SNS sends JSON as text/plain.
            body = await read_raw_body(request)
        except ApiProblem:
            await drain_body(request)
            raise
        if webhook.is_signed:
            webhook.check_signature(request.headers, body)
        feedback, invalid = await self._run_in_thread(webhook.read_feedback, body)
        stored = duplicates = 0
        if feedback:
            recorded = await self._run_in_thread(self._service.record_feedback, webhook.provider, feedback)
            stored, duplicates = recorded.stored, recorded.duplicates
        return JSONResponse({"stored": stored, "duplicates": duplicates, "invalid": invalid})

    async def follow_unsubscribe_link(self, statements: SubscriptionStatements) -> Subscription | None:
        async with _occupy_slot(self._free_for_links):
            return await self._run_in_thread(self._service.follow_unsubscribe_link, statements)

    async def get_message(self, request: Request) -> Response:
        caller = self._authenticate(request)
        account = request.query_params.get("account")
        found = await self._run_in_thread(self._service.get_message, caller, request.path_params["id"], account)
        return _build_json_response(build_status_response(found))

    async def get_event(self, request: Request) -> Response:
        caller = self._authenticate(request)
        account = request.query_params.get("account")
        found = await self._run_in_thread(self._service.get_event, caller, request.path_params["id"], account)
        return _build_json_response(build_event_status_response(found))

    async def list_messages(self, request: Request) -> Response:
        caller = self._authenticate(request)
        query = parse_list_query(request.query_params, ("template", "tag", "recipient"))
        return _build_json_response(await self._run_in_thread(self._service.list_messages, caller, query))

    async def list_events(self, request: Request) -> Response:
        caller = self._authenticate(request)
        query = parse_list_query(request.query_params, ("destination",))
        return _build_json_response(await self._run_in_thread(self._service.list_events, caller, query))

    async def check_health(self, _: Request) -> Response:
        """Respond with 200 if the database is usable, or 503 if it is not. The result is cached for one second."""
        async with self._health_lock:
            if time.monotonic() - self._health_checked_at > _HEALTH_CACHE_SECONDS:
                self._health_problem = None
                try:
                    await self._run_in_thread(self._service.check_health)
                except ApiProblem as problem:
                    self._health_problem = problem
                self._health_checked_at = time.monotonic()
        if self._health_problem:
            raise self._health_problem
        return JSONResponse({"status": "ok"})

    async def _handle_post(
        self, request: Request, write: Callable[[ApiCaller, Any], list[UUID]], collection: str
    ) -> Response:
        try:
            caller = self._authenticate(request)
            key = _read_idempotency_key(request)
            body = await read_body(request)
        except ApiProblem:
            await drain_body(request)
            raise
        accepted = await self._run_in_thread(_write_body_to_outbox, write, caller, body, key, request.headers)
        if "ids" in accepted:
            self._rate_limiter.record_messages(caller, len(accepted["ids"]) - 1)
            return JSONResponse(accepted, 202)
        return JSONResponse(accepted, 202, {"Location": f"{_read_path_prefix(request)}/{collection}/{accepted['id']}"})

    def _authenticate(self, request: Request) -> ApiCaller:
        """Return the API client that sent the request, after checking its token and rate limit."""
        request.state.caller = ""
        if isinstance(self._callers, ApiCaller):
            if not is_local_request(request):
                raise ApiProblem(403, "With --no-tokens, the API accepts only requests to 127.0.0.1 or localhost")
            caller = self._callers
        else:
            scheme, _, token = request.headers.get("Authorization", "").partition(" ")
            found = self._callers.find_by_token(token.strip()) if scheme.lower() == "bearer" else None
            if found is None:
                detail = "The token is unknown" if scheme else "The token is missing"
                raise ApiProblem(
                    401,
                    f"{detail}. Send the header Authorization: Bearer TOKEN",
                    headers={"WWW-Authenticate": "Bearer"},
                )
            caller = found
        request.state.caller = caller.name
        self._rate_limiter.acquire(caller)
        return caller

    async def _run_in_thread[T](self, work: Callable[..., T], *arguments: Any) -> T:
        async with _occupy_slot(self._free):
            # In the thread's own context, the emails of separate requests would count as one mailing.
            return await asyncio.get_running_loop().run_in_executor(self._threads, Context().run, work, *arguments)


@asynccontextmanager
async def _occupy_slot(slots: asyncio.Semaphore) -> AsyncIterator[None]:
    """Hold one of the slots. Raises ``ApiProblem`` (503) if none becomes free in time."""
    try:
        async with asyncio.timeout(_QUEUE_SECONDS):
            await slots.acquire()
    except TimeoutError:
        raise build_service_unavailable_error("The service is overloaded") from None
    try:
        yield
    finally:
        slots.release()


def _build_json_response(body: BaseModel) -> Response:
    return Response(body.model_dump_json(exclude_none=True), media_type="application/json")


def _build_error_response(request: Request, problem: ApiProblem) -> Response:
    """Build an error response. If the failure is temporary, use a status after which the sender retries."""
    status = getattr(request.state, "retry_status", None)
    if status and problem.status in _RETRYABLE_STATUSES:
        problem = ApiProblem(status, problem.detail, retry_after_seconds=RETRY_AFTER_SECONDS, headers=problem.headers)
    return problem.to_response()


def _write_body_to_outbox(
    write: Callable[[ApiCaller, Any], list[UUID]],
    caller: ApiCaller,
    body: bytes,
    key: str | None,
    headers: Mapping[str, str],
) -> dict[str, Any]:
    """Parse a request body, write its messages or events to the outbox, and return the body of the response."""
    payload = parse_json(body)
    is_batch = isinstance(payload, list)
    if is_batch and len(payload) > _MAX_BATCH_SIZE:
        raise ApiProblem(
            422, f"The batch has too many items ({len(payload)}). Send at most {_MAX_BATCH_SIZE} per request"
        )
    if key is not None:
        if is_batch:
            raise ApiProblem(
                422,
                "Idempotency-Key: this header cannot be used with a batch. Set idempotency_key for each item instead",
            )
        if isinstance(payload, dict):
            own = payload.get("idempotency_key")
            if own is not None and own != key:
                problem = "idempotency_key: must match the Idempotency-Key header. Use the same value in both"
                raise ApiProblem(422, problem, field="idempotency_key")
            payload["idempotency_key"] = key
    # Continue the caller's trace, if the request carries one.
    trace = context.attach(propagate.extract(headers))
    try:
        ids = [str(id_) for id_ in write(caller, payload)]
    finally:
        context.detach(trace)
    return {"ids": ids} if is_batch else {"id": ids[0]}


def _read_idempotency_key(request: Request) -> str | None:
    """Return the value of the Idempotency-Key header without any enclosing quotes, or None if it is absent."""
    key = request.headers.get("Idempotency-Key")
    if key is None:
        return None
    if not key.isascii():
        raise ApiProblem(422, "Idempotency-Key: must be ASCII. For other characters, use idempotency_key in the body")
    quoted = _QUOTED.fullmatch(key)
    return re.sub(r"\\(.)", r"\1", quoted[1]) if quoted else key


def _read_path_prefix(request: Request) -> str:
    """Return the path under which a reverse proxy serves the API, or an empty string if it is unknown or invalid."""
    prefix = request.headers.get("X-Forwarded-Prefix", "").rstrip("/")
    # Any client can set the header, so accept only a plain path, which cannot name another host.
    return prefix if _PATH_PREFIX.fullmatch(prefix) else ""
