"""Plain Celery with the legacy ``email.mime`` API, which composes four times as fast as ``EmailMessage``.

The commands, rendering and SMTP client are those of ``plain_celery.py``.
"""

from email.header import Header
from email.mime.multipart import MIMEMultipart
from email.mime.text import MIMEText
from email.policy import compat32
from email.utils import formataddr
from typing import Any
from uuid import uuid4

from benchmarks.peers import plain_celery

_POLICY = compat32.clone(linesep="\r\n")


def send(to: str, name: str, parameters: dict[str, Any]) -> None:
    """Render, compose and send one email."""
    subject, text, html = plain_celery.render(parameters)
    # Without an explicit boundary, the generator compiles a regular expression for every message.
    message = MIMEMultipart("alternative", f"=_{uuid4().hex}", [MIMEText(text, "plain"), MIMEText(html, "html")])
    message["From"] = "Shop <shop@example.com>"
    message["To"] = formataddr((name, to))
    message["Subject"] = Header(subject, "utf-8")
    plain_celery.transmit(to, message.as_bytes(policy=_POLICY))


if __name__ == "__main__":
    plain_celery.main(plain_celery.app.task(name="send_mime_mail")(send))
