"""Who asks, whether the question is their own, and what a browser may do with the answer."""

from __future__ import annotations

import asyncio
import base64
import binascii
import hmac
import secrets
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final
from urllib.parse import parse_qsl, urlsplit

from starlette.concurrency import run_in_threadpool
from starlette.middleware.base import RequestResponseEndpoint
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response

from outbox_mail.console.login_throttle import PERIOD_SECONDS, Guesses
from outbox_mail.net.asgi_server import asks_this_machine
from outbox_mail.operations.auth.console_roles import Role
from outbox_mail.operations.auth.console_users import User, Users

CSRF: Final = "csrf"
"""The field of every form that tells it from one of another site."""
_MAX_FORM_BYTES: Final = 64 * 1024
_MOST_REMEMBERED: Final = 1000
_CHECKED_AT_ONCE: Final = 2
"""Passwords: each takes 32 MB and a tenth of a second, and the pages need threads, too."""
_HEADERS: Final = {
    "Content-Security-Policy": "default-src 'none'; style-src 'self'; script-src 'self'; connect-src 'self'; "
    "img-src 'self'; frame-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
    "X-Content-Type-Options": "nosniff",
    # With no-referrer browsers would also leave out where a form comes from.
    "Referrer-Policy": "same-origin",
    "Cache-Control": "no-store",
}


@dataclass(frozen=True, slots=True)
class Access:
    """Who may use the console. With neither password nor users only this machine can."""

    password: str = field(default="", repr=False)
    """For any name, and for looking alone."""
    users: Users | None = None
    acting: str = ""
    """Who uses a console without passwords, and may do everything; empty: it is for looking alone."""

    @property
    def is_open(self) -> bool:
        """Whether nothing is asked."""
        return not self.password and self.users is None


@dataclass(frozen=True, slots=True)
class Asked:
    """What the guard found out about a request; its pages have it as ``request.state.asked``."""

    user: User
    form: Mapping[str, str]
    """Of a POST; empty otherwise."""
    csrf: str
    """For the forms of the answer."""


class Guard:
    """A Starlette middleware's ``dispatch``."""

    def __init__(self, access: Access) -> None:
        self._access = access
        self._guesses = Guesses(shared=bool(access.password))
        self._checking = asyncio.Semaphore(_CHECKED_AT_ONCE)
        self._secret = secrets.token_bytes()
        self._right: dict[bytes, User] = {}
        """By what browsers send each time: a password is costly to check."""
        self._checks: dict[bytes, asyncio.Future[User | None]] = {}
        """Those under way, in the same way: a browser may open many tabs at once."""

    async def __call__(self, request: Request, go_on: RequestResponseEndpoint) -> Response:
        """The page's answer, or why there is none."""
        found = await self._who(request)
        refusal = await self._leave(request, found) if isinstance(found, User) else found
        answer = refusal or await go_on(request)
        for name, value in _HEADERS.items():
            answer.headers.setdefault(name, value)
        return answer

    async def _who(self, request: Request) -> User | Response:
        access, address = self._access, request.client.host if request.client else ""
        if access.is_open:
            if asks_this_machine(request):
                return User(access.acting, Role.OPERATOR if access.acting else Role.VIEWER)
            return PlainTextResponse(
                "This console has no passwords, and is for browsers on its own machine. Use 127.0.0.1 or localhost, or "
                "set OUTBOX_MAIL_CONSOLE_USERS.\n",
                403,
            )
        proxy = access.users.proxy if access.users else None
        if proxy and (user := proxy.user(address, request.headers)):
            return user
        return await self._by_password(request.headers.get("Authorization", ""), address)

    async def _by_password(self, authorization: str, address: str) -> User | Response:
        name, password = _credentials(authorization)
        key = self._mac(authorization)
        user = self._right.get(key)
        # Whatever it sends now: else guessing would go on.
        if self._guesses.too_many(address, name) or (user is None and self._guesses.too_many_for(name)):
            return PlainTextResponse(
                "Too many wrong passwords. Wait a minute.\n", 429, {"Retry-After": str(PERIOD_SECONDS)}
            )
        if user is None and authorization:
            if (check := self._checks.get(key)) is None:
                # Before it is checked: else any number could be sent at once.
                self._guesses.add(address, name)
                check = self._checks[key] = asyncio.ensure_future(self._check(key, name, password, address))
            # The browser may leave; others wait for the same.
            user = await asyncio.shield(check)
        if user is None:
            return PlainTextResponse(
                "A password is needed.\n", 401, {"WWW-Authenticate": 'Basic realm="outbox-mail", charset="UTF-8"'}
            )
        if len(self._right) >= _MOST_REMEMBERED:
            self._right.clear()
        self._right[key] = user
        return user

    async def _check(self, key: bytes, name: str, password: bytes | None, address: str) -> User | None:
        try:
            if password is None:
                return None
            async with self._checking:
                user = await run_in_threadpool(self._known, name, password)
            if user is not None:
                self._guesses.take_back(address, name)
            return user
        finally:
            del self._checks[key]

    def _known(self, name: str, password: bytes) -> User | None:
        access = self._access
        if access.password and secrets.compare_digest(password, access.password.encode()):
            return User(name, Role.VIEWER)
        return access.users.find(name, password.decode("utf-8", "surrogateescape")) if access.users else None

    async def _leave(self, request: Request, user: User) -> Response | None:
        """Leave with the request what its page needs; returns why it is refused."""
        csrf, form = self._mac(f"form {user.name}").hex(), {}
        if request.method not in {"GET", "HEAD"}:
            body = bytearray()
            async for part in request.stream():
                body += part
                if len(body) > _MAX_FORM_BYTES:
                    return PlainTextResponse("The form is too long.\n", 413)
            form = dict(parse_qsl(body.decode("utf-8", "replace"), keep_blank_values=True))
            if not _is_own(request) or not hmac.compare_digest(form.pop(CSRF, "").encode(), csrf.encode()):
                return PlainTextResponse(
                    "The form is not of this page, or is too old. Go back and load it again.\n", 403
                )
        request.state.asked = Asked(user, form, csrf)
        return None

    def _mac(self, text: str) -> bytes:
        return hmac.digest(self._secret, text.encode("utf-8", "surrogateescape"), "sha256")


def _is_own(request: Request) -> bool:
    """Whether a browser says that a page of this console sent the form. What is no browser says nothing."""
    if site := request.headers.get("Sec-Fetch-Site"):
        return site == "same-origin"
    origin = request.headers.get("Origin")
    return origin is None or urlsplit(origin).netloc == request.headers.get("Host")


def _credentials(authorization: str) -> tuple[str, bytes | None]:
    """Name and password of Basic authentication; no password: there is none of that kind."""
    scheme, _, encoded = authorization.partition(" ")
    try:
        name, found, password = base64.b64decode(encoded, validate=True).partition(b":")
    except (binascii.Error, ValueError):
        return "", None
    return name.decode("utf-8", "replace"), password if scheme.lower() == "basic" and found else None
