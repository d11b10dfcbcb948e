"""Shares the cookies that a login set, and keeps every other cookie within one delivery attempt."""

from __future__ import annotations

from collections.abc import Container, Iterator
from contextlib import suppress
from http.cookiejar import Cookie, CookieJar
from urllib.request import Request


class AttemptCookieJar(CookieJar):
    """The cookies of one attempt.

    Those with one of ``shared_names`` live in the login's jar, so a renewal also reaches attempts that are running.
    """

    def __init__(self, shared: CookieJar, shared_names: Container[str]) -> None:
        """Start with only the login's cookies, and follow the policy of its jar."""
        super().__init__(shared._policy)  # type: ignore[attr-defined]  # noqa: SLF001 - a jar has no public getter
        self._shared, self._shared_names = shared, shared_names

    def __iter__(self) -> Iterator[Cookie]:
        yield from self._shared
        yield from super().__iter__()

    def set_cookie(self, cookie: Cookie) -> None:
        """Renew a cookie of the login, or store any other for this attempt."""
        if cookie.name in self._shared_names:
            self._shared.set_cookie(cookie)
        else:
            super().set_cookie(cookie)

    def clear(self, domain: str | None = None, path: str | None = None, name: str | None = None) -> None:
        """Remove the matching cookies, whether or not they are shared."""
        with suppress(KeyError):
            self._shared.clear(domain, path, name)
        with suppress(KeyError):
            super().clear(domain, path, name)

    def add_cookie_header(self, request: Request) -> None:
        """Add the shared cookies and this attempt's own to the request."""
        merged = CookieJar()
        for cookie in self:
            merged.set_cookie(cookie)
        merged.add_cookie_header(request)
