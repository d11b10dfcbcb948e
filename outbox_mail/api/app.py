"""The service over HTTP: who asks, for what, and how fast."""

from __future__ import annotations

import asyncio
import logging
import re
import time
import traceback
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, Final, TypeVar
from uuid import UUID

from opentelemetry import context, propagate
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import HTMLResponse, JSONResponse, Response
from starlette.routing import Route

from outbox_mail.api.json_body import pass_over, read_body, values_of
from outbox_mail.api.openapi import document, page
from outbox_mail.api.problem_details import Problem
from outbox_mail.api.rate_limit import Pace
from outbox_mail.api.response_models import told
from outbox_mail.api.service import Service, later
from outbox_mail.net.asgi_server import asks_this_machine
from outbox_mail.operations.auth.api_tokens import Caller, Callers
from outbox_mail.outbox.signals import Answered, Signals

T = TypeVar("T")
Endpoint = Callable[[Request], Awaitable[Response]]

_QUEUE_SECONDS: Final = 10
"""So long a request waits for a thread."""
_FRESH_SECONDS: Final = 1.0
_MOST_AT_ONCE: Final = 1000
_QUOTED: Final = re.compile(r'"((?:[^"\\]|\\["\\])*)"')
_OF_PAGE: Final = {
    "Content-Security-Policy": "default-src 'none'; style-src 'self'; base-uri 'none'; frame-ancestors 'none'"
}
_log = logging.getLogger(__name__)


def application(service: Service, callers: Callers | Caller, signals: Signals, *, threads: int) -> Starlette:
    """Serves ``service`` to those who have a token, or on this machine to everybody, as the one ``Caller``."""
    api = _Api(service, callers, signals, threads)
    style = Path(__file__).with_name("style.css").read_text()

    async def show_page(_: Request) -> Response:
        return HTMLResponse(page(), headers=_OF_PAGE)

    async def show_style(_: Request) -> Response:
        return Response(style, media_type="text/css")

    async def show_document(_: Request) -> Response:
        return JSONResponse(document())

    async def refuse(_: Request, error: Exception) -> Response:
        status = error.status_code if isinstance(error, HTTPException) else 500
        words = "There is no such path" if status == 404 else "This path has another method"
        return Problem(status, f"{words}. GET / lists them all", headers=getattr(error, "headers", None)).answer()

    routes: dict[tuple[str, str], Endpoint] = {
        ("POST", "/messages"): api.enqueue,
        ("GET", "/messages/{id}"): api.show,
        ("POST", "/events"): api.emit,
        ("GET", "/health"): api.health,
        ("GET", "/openapi.json"): show_document,
        ("GET", "/style.css"): show_style,
        ("GET", "/"): show_page,
    }
    served = Starlette(
        routes=[Route(path, api.answering(does), methods=[method]) for (method, path), does in routes.items()],
        exception_handlers={HTTPException: refuse},
        lifespan=api.lifespan,
    )
    # Few clients send a body again to where they are redirected.
    served.router.redirect_slashes = False
    return served


class _Api:
    def __init__(self, service: Service, callers: Callers | Caller, signals: Signals, threads: int) -> None:
        self._service, self._callers, self._signals = service, callers, signals
        self._pace = Pace()
        self._threads = ThreadPoolExecutor(threads, thread_name_prefix="api")
        self._free = asyncio.Semaphore(threads)
        self._looking = asyncio.Lock()
        self._looked_at = 0.0
        self._fault: Problem | None = None

    @asynccontextmanager
    async def lifespan(self, _: Starlette) -> AsyncIterator[None]:
        """At its end what was begun is committed."""
        yield
        self._threads.shutdown()
        self._service.close()

    def answering(self, endpoint: Endpoint) -> Endpoint:
        """``endpoint`` with an answer for whatever it raises; what callers were answered is told."""

        async def answer(request: Request) -> Response:
            began_at = time.monotonic()
            try:
                response = await endpoint(request)
            except Problem as problem:
                response = problem.answer()
            except Exception as error:  # noqa: BLE001 - no caller may see a traceback
                # Where, and not what: the text of an error may hold what the caller wrote.
                frames = traceback.extract_tb(error.__traceback__)
                own = [frame for frame in frames if "outbox_mail" in frame.filename][-1]
                place = {"file": own.filename, "line": own.lineno}
                _log.error("request_failed", extra={"error": type(error).__name__, **place})
                response = Problem(500, "The service has a fault. Its log says where").answer()
            if hasattr(request.state, "caller"):
                seconds = time.monotonic() - began_at
                self._signals.emit(Answered(request.state.caller, response.status_code, seconds))
            return response

        return answer

    async def enqueue(self, request: Request) -> Response:
        return await self._write(request, self._service.enqueue, "/messages/")

    async def emit(self, request: Request) -> Response:
        return await self._write(request, self._service.emit)

    async def show(self, request: Request) -> Response:
        caller = self._caller(request)
        found = await self._in_thread(self._service.show, caller, request.path_params["id"])
        return Response(told(found).model_dump_json(exclude_none=True), media_type="application/json")

    async def health(self, _: Request) -> Response:
        """However many ask, one looks, once a second."""
        async with self._looking:
            if time.monotonic() - self._looked_at > _FRESH_SECONDS:
                self._fault = None
                try:
                    await self._in_thread(self._service.look)
                except Problem as problem:
                    self._fault = problem
                self._looked_at = time.monotonic()
        if self._fault:
            raise self._fault
        return JSONResponse({"status": "ok"})

    async def _write(
        self, request: Request, write: Callable[[Caller, Any], list[UUID]], path: str | None = None
    ) -> Response:
        try:
            caller = self._caller(request)
            key = _idempotency_key(request)
            body = await read_body(request)
        except Problem:
            await pass_over(request)
            raise
        ids, several = await self._in_thread(_written, write, caller, body, key, request.headers)
        self._pace.took(caller, len(ids) - 1)
        if several:
            return JSONResponse({"ids": ids}, 202)
        return JSONResponse({"id": ids[0]}, 202, {"Location": f"{path}{ids[0]}"} if path else None)

    def _caller(self, request: Request) -> Caller:
        """Who asks, if that one may ask now."""
        request.state.caller = ""
        if isinstance(self._callers, Caller):
            if not asks_this_machine(request):
                raise Problem(403, "Without tokens only 127.0.0.1 and localhost are served")
            caller = self._callers
        else:
            scheme, _, token = request.headers.get("Authorization", "").partition(" ")
            found = self._callers.find(token.strip()) if scheme.lower() == "bearer" else None
            if found is None:
                wrong = "This token is unknown" if scheme else "A token is missing"
                raise Problem(
                    401, f"{wrong}. Send the header Authorization: Bearer TOKEN", headers={"WWW-Authenticate": "Bearer"}
                )
            caller = found
        request.state.caller = caller.name
        self._pace.take(caller)
        return caller

    async def _in_thread(self, work: Callable[..., T], *arguments: Any) -> T:
        try:
            async with asyncio.timeout(_QUEUE_SECONDS):
                await self._free.acquire()
        except TimeoutError:
            raise later("The service has too much to do") from None
        try:
            return await asyncio.get_running_loop().run_in_executor(self._threads, work, *arguments)
        finally:
            self._free.release()


def _written(
    write: Callable[[Caller, Any], list[UUID]], caller: Caller, body: bytes, key: str | None, headers: Mapping[str, str]
) -> tuple[list[str], bool]:
    """The ids, and whether the body is a list."""
    asked = values_of(body)
    several = isinstance(asked, list)
    if several and len(asked) > _MOST_AT_ONCE:
        raise Problem(422, f"There are {len(asked)} in the list. Send {_MOST_AT_ONCE} at most")
    if key is not None:
        if several:
            raise Problem(422, "Idempotency-Key: a list needs a key for each, as its idempotency_key")
        if isinstance(asked, dict):
            own = asked.get("idempotency_key")
            if own is not None and own != key:
                problem = "idempotency_key: the header Idempotency-Key has another one"
                raise Problem(422, problem, field="idempotency_key")
            asked["idempotency_key"] = key
    # What is written belongs to the caller's trace, if the request names one.
    trace = context.attach(propagate.extract(headers))
    try:
        return [str(id_) for id_ in write(caller, asked)], several
    finally:
        context.detach(trace)


def _idempotency_key(request: Request) -> str | None:
    """What the header says, in quotes as the IETF's draft has it, or without."""
    key = request.headers.get("Idempotency-Key")
    if key is None:
        return None
    if not key.isascii():
        raise Problem(422, "Idempotency-Key: use ASCII letters, or idempotency_key in the body")
    quoted = _QUOTED.fullmatch(key)
    return re.sub(r"\\(.)", r"\1", quoted[1]) if quoted else key
