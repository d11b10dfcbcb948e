"""Serve email bodies to the sandboxed frames of the message and template pages."""

from typing import Final

from markupsafe import escape
from starlette.responses import HTMLResponse, Response

from outbox_mail.console.pages import PageRequest
from outbox_mail.errors import NotFoundError
from outbox_mail.mail import development_frame

# Email bodies are untrusted: block scripts, navigation and external resources.
_MAIL_POLICY: Final = (
    "sandbox; default-src 'none'; img-src data:; style-src 'unsafe-inline'; font-src data:; frame-ancestors 'self'"
)


def build_frame_response(html: str | None, text: str | None) -> Response:
    """Return a sandboxed page that shows the HTML body, or the text body if there is no HTML."""
    return HTMLResponse(_build_page(html, text), headers={"Content-Security-Policy": _MAIL_POLICY})


def store_email_body(request: PageRequest, html: str | None, text: str | None) -> str:
    """Store a template preview and return the URL from which an iframe can load it.

    Users of every role can open that URL, so never store a real email.
    """
    return f"{request.top}shown/{request.console.previews.put(_build_page(html, text))}"


def show_stored_body(request: PageRequest) -> Response:
    """Serve a preview that ``store_email_body()`` has stored. Links and images work only under ``dev``."""
    page = request.console.previews.find(request.path["name"])
    if page is None:
        raise NotFoundError("This preview has expired. Reload the page")
    if request.console.template_watcher is None:
        return build_frame_response(page, None)
    return HTMLResponse(
        development_frame.open_links_in_new_tab(page), headers={"Content-Security-Policy": development_frame.POLICY}
    )


def _build_page(html: str | None, text: str | None) -> str:
    return html if html is not None else f'<meta charset="utf-8"><pre style="white-space:pre-wrap">{escape(text)}</pre>'
