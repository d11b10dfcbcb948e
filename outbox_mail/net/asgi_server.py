"""Where the console and the HTTP service may listen, and how they are served."""

from __future__ import annotations

import socket
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlsplit

import uvicorn

from outbox_mail.errors import ConfigurationError
from outbox_mail.net.tcp import is_loopback

if TYPE_CHECKING:
    from starlette.applications import Starlette
    from starlette.requests import Request

_OF_PROXIES: Final = ("Forwarded", "Via", "X-Forwarded-For", "X-Forwarded-Host", "X-Forwarded-Proto", "X-Real-IP")
_DEFAULTS: Final[dict[str, Any]] = {
    "access_log": False,
    "proxy_headers": False,
    "server_header": False,
    # Load balancers close idle connections after 60 s: if we did first, a request could get lost between the two.
    "timeout_keep_alive": 75,
}


def asks_this_machine(request: Request) -> bool:
    """Whether somebody on this machine asked by a loopback name, as one must who needs no password.

    A page of another site may point its own name at 127.0.0.1. By a proxy on this machine anybody may ask. Most proxies
    say so in a header. nginx does not by default; before 1.29 it speaks HTTP/1.0, as no browser does. A newer one can't
    be told from a browser, but for forms, which say from which site they are. So this is a net, and no lock.
    """
    headers = request.headers
    return (
        _is_loopback_name(headers.get("Host", ""))
        and ("Origin" not in headers or _is_loopback_name(headers["Origin"].partition("://")[2]))
        and not any(name in headers for name in _OF_PROXIES)
        and request.scope["http_version"] != "1.0"
    )


def _is_loopback_name(host: str) -> bool:
    try:
        return is_loopback(urlsplit(f"//{host}").hostname or "")
    except ValueError:
        return False


def listen(host: str, port: int) -> socket.socket:
    """Take the address; 0 is any free port. Raises ``ConfigurationError``."""
    try:
        return socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET)
    except OSError as error:
        raise ConfigurationError(f"{host} port {port}: {error.strerror}. Choose another with --port") from None


def serve(application: Starlette, listener: socket.socket, **options: Any) -> None:
    """Print the address, and serve until a signal ends it; ``options`` are uvicorn's."""
    host, port = listener.getsockname()[:2]
    print(f"http://{f'[{host}]' if ':' in host else host}:{port}/", flush=True)  # noqa: T201 - the command's answer
    with suppress(KeyboardInterrupt):
        uvicorn.Server(uvicorn.Config(application, **_DEFAULTS | options)).run(sockets=[listener])
