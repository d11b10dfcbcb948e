"""Authentication, CSRF protection and security headers for the console."""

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
from starlette.responses import Response

from outbox_mail.console.errors import render_bare_error
from outbox_mail.console.login_throttle import PERIOD_SECONDS, LoginThrottle
from outbox_mail.net.asgi_server import is_local_request
from outbox_mail.operations.auth.console_roles import Role
from outbox_mail.operations.auth.console_users import User, UserRegistry

CSRF: Final = "csrf"
"""The form field that carries the CSRF token."""
_MAX_FORM_BYTES: Final = 64 * 1024
_MAX_CACHED_LOGINS: Final = 1000
_MAX_CONCURRENT_CHECKS: Final = 2
"""The maximum number of concurrent password checks.

Hashing one password uses 32 MB of memory and occupies a request thread for about 0.1 seconds.
"""
SECURITY_HEADERS: Final = {
    "Content-Security-Policy": "default-src 'none'; style-src 'self'; script-src 'self'; connect-src 'self'; "
    "img-src 'self'; frame-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
    "X-Content-Type-Options": "nosniff",
    # With no-referrer, browsers would also withhold the Origin of form submissions.
    "Referrer-Policy": "same-origin",
    "Cache-Control": "no-store",
}


@dataclass(frozen=True, slots=True)
class AccessPolicy:
    """The console's access configuration. If no password or users are set, only local requests are allowed."""

    password: str = field(default="", repr=False)
    """A shared password that grants read-only access under any user name."""
    users: UserRegistry | None = None
    acting: str = ""
    """The operator name to use when authentication is off. If empty, the console is read-only."""

    @property
    def is_authentication_disabled(self) -> bool:
        """Whether authentication is off."""
        return not self.password and self.users is None


@dataclass(frozen=True, slots=True)
class AuthContext:
    """The authenticated user and validated form, available to views as ``request.state.auth``."""

    user: User
    form: Mapping[str, str]
    """The submitted form fields. Empty for GET and HEAD requests."""
    csrf: str
    """The CSRF token for forms in the response."""


class AuthMiddleware:
    """Middleware dispatch function that authenticates requests and checks CSRF tokens."""

    def __init__(self, access: AccessPolicy) -> None:
        self._access = access
        self._throttle = LoginThrottle(shared=bool(access.password))
        self._checking = asyncio.Semaphore(_MAX_CONCURRENT_CHECKS)
        self._secret = secrets.token_bytes()
        self._verified: dict[bytes, User] = {}
        """A cache of authenticated users, keyed by an HMAC of the Authorization header, to avoid rehashing
        passwords.
        """
        self._checks: dict[bytes, asyncio.Future[User | None]] = {}
        """The password checks in progress. Concurrent requests with the same credentials share a single check."""

    async def __call__(self, request: Request, call_next: RequestResponseEndpoint) -> Response:
        """Authenticate the request, call the view if access is allowed, and add security headers to the response."""
        found = await self._authenticate(request)
        rejection = await self._attach_auth_context(request, found) if isinstance(found, User) else found
        response = rejection or await call_next(request)
        for name, value in SECURITY_HEADERS.items():
            response.headers.setdefault(name, value)
        return response

    async def _authenticate(self, request: Request) -> User | Response:
        access, address = self._access, request.client.host if request.client else ""
        if access.is_authentication_disabled:
            if is_local_request(request):
                return User(access.acting, Role.OPERATOR if access.acting else Role.VIEWER)
            return render_bare_error(
                request,
                "This console has no authentication and accepts only local requests. Use 127.0.0.1 or localhost, or "
                "set OUTBOX_MAIL_CONSOLE_USERS.",
                403,
                is_signed_in=False,
            )
        proxy = access.users.proxy if access.users else None
        if proxy and (user := proxy.authenticate(address, request.headers)):
            return user
        return await self._authenticate_basic(request, address)

    async def _authenticate_basic(self, request: Request, address: str) -> User | Response:
        authorization = request.headers.get("Authorization", "")
        name, password = _parse_basic_auth(authorization)
        key = self._compute_mac(authorization)
        user = self._verified.get(key)
        # Reject even a correct password, or an attacker could keep guessing.
        if self._throttle.is_address_blocked(address, name) or (user is None and self._throttle.is_user_blocked(name)):
            return render_bare_error(
                request,
                "Too many wrong passwords. Wait a minute, then try again.",
                429,
                {"Retry-After": str(PERIOD_SECONDS)},
                is_signed_in=False,
            )
        if user is None and authorization:
            if (check := self._checks.get(key)) is None:
                # Count the attempt first, so that concurrent requests cannot exceed the limit.
                self._throttle.record_attempt(address, name)
                check = self._checks[key] = asyncio.ensure_future(self._check_credentials(key, name, password, address))
            # Other requests may await this check, so a disconnect must not cancel it.
            user = await asyncio.shield(check)
        if user is None:
            return render_bare_error(
                request,
                "Authentication required.",
                401,
                {"WWW-Authenticate": 'Basic realm="outbox-mail", charset="UTF-8"'},
                is_signed_in=False,
            )
        if len(self._verified) >= _MAX_CACHED_LOGINS:
            self._verified.clear()
        self._verified[key] = user
        return user

    async def _check_credentials(self, key: bytes, name: str, password: bytes | None, address: str) -> User | None:
        try:
            if password is None:
                return None
            async with self._checking:
                user = await run_in_threadpool(self._verify_password, name, password)
            if user is not None:
                self._throttle.record_success(address, name)
            return user
        finally:
            del self._checks[key]

    def _verify_password(self, name: str, password: bytes) -> User | None:
        access = self._access
        if access.password and secrets.compare_digest(password, access.password.encode()):
            return User(name, Role.VIEWER)
        return access.users.authenticate(name, password.decode("utf-8", "surrogateescape")) if access.users else None

    async def _attach_auth_context(self, request: Request, user: User) -> Response | None:
        """Validate the form and attach an ``AuthContext``. Return an error response if the request is rejected."""
        csrf, form = self._compute_mac(f"form {user.name}").hex(), {}
        fields: list[tuple[str, str]] = []
        if request.method not in {"GET", "HEAD"}:
            body = bytearray()
            async for part in request.stream():
                body += part
                if len(body) > _MAX_FORM_BYTES:
                    return render_bare_error(
                        request, "The form is too long. Go back and shorten the text that you entered.", 413
                    )
            fields = parse_qsl(body.decode("utf-8", "replace"), keep_blank_values=True)
            form = dict(fields)
            if not _is_same_origin(request) or not hmac.compare_digest(form.pop(CSRF, "").encode(), csrf.encode()):
                return render_bare_error(
                    request, "The form has expired or came from another site. Go back and reload the page.", 403
                )
        if _has_conflicting_values(fields) or _has_conflicting_values(request.query_params.multi_items()):
            return render_bare_error(request, "A field was given more than one value. Give each field once.", 400)
        request.state.auth = AuthContext(user, form, csrf)
        return None

    def _compute_mac(self, text: str) -> bytes:
        return hmac.digest(self._secret, text.encode("utf-8", "surrogateescape"), "sha256")


def _has_conflicting_values(fields: list[tuple[str, str]]) -> bool:
    """Return whether a field has several values, of which a view would see only the last."""
    return len(set(fields)) > len(dict(fields))


def _is_same_origin(request: Request) -> bool:
    """Return whether the request comes from one of the console's own pages.

    A request with neither a ``Sec-Fetch-Site`` nor an ``Origin`` header is not from a browser, and is accepted.
    """
    if site := request.headers.get("Sec-Fetch-Site"):
        return site == "same-origin"
    origin = request.headers.get("Origin")
    return origin is None or urlsplit(origin).netloc == request.headers.get("Host")


def _parse_basic_auth(authorization: str) -> tuple[str, bytes | None]:
    """Parse a Basic Authorization header. The password is None if the header is invalid or uses another scheme."""
    scheme, _, encoded = authorization.partition(" ")
    try:
        name, found, password = base64.b64decode(encoded, validate=True).partition(b":")
    except binascii.Error, ValueError:
        return "", None
    return name.decode("utf-8", "replace"), password if scheme.lower() == "basic" and found else None
