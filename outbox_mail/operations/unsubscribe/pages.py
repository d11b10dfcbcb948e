"""The responses of the unsubscribe endpoint."""

from collections.abc import Callable, Mapping
from html import escape
from http import HTTPStatus
from pathlib import Path
from typing import Any, Final, NamedTuple

lazy import jinja2

from outbox_mail.errors import ConfigurationError
from outbox_mail.operations.unsubscribe.subscription import Subscription

Template = Callable[[dict[str, Any]], str]
"""A function that renders the application's own page from the fields of a ``Subscription``."""

_HEADERS: Final = {
    "Content-Type": "text/html; charset=utf-8",
    "Cache-Control": "no-store",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
    "X-Robots-Tag": "noindex, nofollow",
}
# Only the built-in pages get this policy, because the application's template needs its own styles and images.
_POLICY: Final = "default-src 'none'; style-src 'unsafe-inline'; img-src data:; base-uri 'none'; frame-ancestors 'none'"
_LAYOUT: Final = """<!doctype html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>{title}</title>
<link rel="icon" href="data:,">
<style>
:root {{ color-scheme: light dark; font: 1.125rem/1.5 system-ui, sans-serif }}
body {{ max-width: 30rem; margin: 3rem auto; padding: 0 1.25rem; overflow-wrap: anywhere }}
h1 {{ font-size: 1.5rem; line-height: 1.25 }}
button {{ font: inherit; padding: .6rem 1.5rem; border: 0; border-radius: .4rem; background: #1d4ed8; color: #fff }}
</style>
</head>
<body>
<main>
<h1>{title}</h1>
{content}
</main>
</body>
</html>
"""
_SUBSCRIBED: Final = """<p>You have not unsubscribed from <strong>{category}</strong> emails.</p>
<form method="post"><button>Unsubscribe</button></form>"""
_UNSUBSCRIBED: Final = """<p>You will get no more <strong>{category}</strong> emails.</p>
<form method="post"><button name="undo" value="1">Undo</button></form>"""


class Page(NamedTuple):
    """An HTTP response."""

    status: HTTPStatus
    headers: Mapping[str, str]
    body: bytes


def _build_page(status: HTTPStatus, title: str, content: str, headers: Mapping[str, str] | None = None) -> Page:
    body = _LAYOUT.format(title=title, content=content).encode()
    return Page(status, {**_HEADERS, "Content-Security-Policy": _POLICY, **(headers or {})}, body)


_NOTHING_CHANGED: Final = "<p>Nothing was changed. Open the link in the email again.</p>"
NOT_FOUND: Final = _build_page(
    HTTPStatus.NOT_FOUND,
    "This link is not valid",
    "<p>Check that you copied the whole link, or use the link in a more recent email.</p>",
)
WRONG_METHOD: Final = _build_page(
    HTTPStatus.METHOD_NOT_ALLOWED, "This request is not supported", _NOTHING_CHANGED, {"Allow": "GET, HEAD, POST"}
)
TOO_LARGE: Final = _build_page(HTTPStatus.CONTENT_TOO_LARGE, "The request is too large", _NOTHING_CHANGED)
INCOMPLETE: Final = _build_page(HTTPStatus.REQUEST_TIMEOUT, "The request was interrupted", _NOTHING_CHANGED)
# A connection can break after the commit, so this page cannot say that nothing was changed.
UNAVAILABLE: Final = _build_page(
    HTTPStatus.SERVICE_UNAVAILABLE,
    "Please try again",
    "<p>We can't read or save your choice right now. Open the link again in a few minutes.</p>",
    {"Retry-After": "60"},
)


def render_page(subscription: Subscription | None, template: Template | None) -> Page:
    """Return the page that shows a subscription, or the one for an unknown link."""
    if subscription is None:
        return NOT_FOUND
    if template is not None:
        return Page(HTTPStatus.OK, _HEADERS, template(subscription._asdict()).encode())
    category = escape(subscription.category)
    if subscription.is_unsubscribed:
        return _build_page(HTTPStatus.OK, "You are unsubscribed", _UNSUBSCRIBED.format(category=category))
    return _build_page(HTTPStatus.OK, "Your subscription", _SUBSCRIBED.format(category=category))


def load_template(argument: str, path: Path) -> Template:
    """Load a Jinja file, which may extend others in its folder. Raises a ``ConfigurationError`` about ``argument``."""
    try:
        loader = jinja2.FileSystemLoader(path.absolute().parent)
    except ImportError:
        raise ConfigurationError(f"{argument}: a template requires Jinja. Install jinja2") from None
    environment = jinja2.Environment(loader=loader, autoescape=True, undefined=jinja2.StrictUndefined)
    try:
        return environment.get_template(path.name).render
    except jinja2.TemplateSyntaxError as error:
        raise ConfigurationError(f"{argument}: {path} line {error.lineno}: {error.message} Fix the template") from None
    except OSError, UnicodeError:
        raise ConfigurationError(f"{argument}: cannot read {path}. Pass the path of a Jinja file in UTF-8") from None
