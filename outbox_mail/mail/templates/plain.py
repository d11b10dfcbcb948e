"""Content of plain emails, for which the producer supplies the subject and bodies instead of naming a template.

The row's ``template`` is ``names.PLAIN``, and its parameters are ``subject`` and one or both of ``text`` and ``html``.
"""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from outbox_mail.errors import TemplateError
from outbox_mail.mail.compose.content import RenderedContent
from outbox_mail.mail.templates.html.text_from_html import extract_visible_content, is_blank
from outbox_mail.mail.templates.render_limits import RenderLimitError


def build_plain_content(parameters: object) -> RenderedContent:
    """Return the subject and bodies of a pre-rendered email. A missing text body is generated from the HTML.

    ``parameters`` comes from the database and is not trusted. Raises a permanent ``TemplateError`` with the code
    ``invalid_content`` if the stored content is malformed.
    """
    values: Mapping[str, Any] = parameters if isinstance(parameters, Mapping) else {}
    subject, text, html = values.get("subject"), values.get("text"), values.get("html")
    if not isinstance(subject, str) or subject.splitlines() != [subject]:
        raise _build_error("subject", "must be one line of text")
    for name, body in (("text", text), ("html", html)):
        if body is not None and not isinstance(body, str):
            raise _build_error(name, "must be a string")
    if html is None or not html.strip():
        if text is None:
            raise _build_error("text", "is required if there is no html")
        html = None
    elif text is None or is_blank(text):
        text = None
        with suppress(RenderLimitError):  # The HTML is a complete email without a text alternative.
            text = extract_visible_content(html).text or None
    return RenderedContent(subject=subject, text=text, html=html)


def _build_error(name: str, problem: str) -> TemplateError:
    return TemplateError(
        "invalid_content",
        f"parameters.{name}: {problem}. Correct the parameters column in email_messages and requeue the message",
    )
