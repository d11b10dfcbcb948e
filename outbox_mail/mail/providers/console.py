"""A development provider that prints emails."""

import sys
import threading
from email import message_from_bytes, policy
from email.message import EmailMessage
from typing import Final, TextIO

from outbox_mail.errors import ErrorClass, ProviderError
from outbox_mail.mail.providers.base import ComposedEmail, Deadline, ProviderCapabilities, SendResult
from outbox_mail.mail.providers.url import UrlOptions, reject_host, reject_path, split
from outbox_mail.outbox.deliver.pre_send_errors import translate_pre_send_errors
from outbox_mail.text import replace_control_characters

PROVIDER_NOT_SET_MESSAGE: Final = (
    "OUTBOX_MAIL_PROVIDER_URL: is not set, so no email can be delivered. Set it to a provider, such as "
    "smtp://user:password@host:587, or to console:, which prints emails and marks them SENT"
)
"""The error that workers and ``send-test`` report when no provider is configured."""

_SHOWN_HEADERS = ("From", "To", "Cc", "Reply-To", "Subject", "Date", "Message-ID")
_MAX_BODY_LENGTH = 20_000


class ConsoleProvider:
    """A development provider that prints each email's headers, body and attachment names instead of sending it.

    Email content is untrusted, so terminal control characters are replaced.
    """

    name = "console"
    capabilities = ProviderCapabilities()

    def __init__(self, stream: TextIO | None = None) -> None:
        """Create a provider that prints to ``stream``, or to the current ``sys.stdout`` if no stream is given."""
        self._stream = stream
        self._lock = threading.Lock()

    @classmethod
    def from_url(cls, url: str) -> ConsoleProvider:
        """Create the provider from a ``console:`` URL."""
        parts = split(url)
        reject_host(parts)
        reject_path(parts)
        UrlOptions(parts).reject_unknown()
        return cls()

    def send(self, mail: ComposedEmail, deadline: Deadline) -> SendResult:
        """Print ``mail`` in a single write. Raises a transient ``ProviderError`` if the stream is closed or broken."""
        deadline.check_remaining("before the email was printed")
        with translate_pre_send_errors():
            output = format_email(mail)
        stream = self._stream or sys.stdout
        encoding = getattr(stream, "encoding", None) or "utf-8"
        try:
            with self._lock:
                stream.write(output.encode(encoding, "replace").decode(encoding))
                stream.flush()
        except (OSError, ValueError) as error:
            raise ProviderError(
                "console_failed",
                "the email could not be printed because the output stream is closed or not writable "
                f"({type(error).__name__}). Check where standard output is redirected",
                error_class=ErrorClass.TRANSIENT,
            ) from None
        return SendResult.all_accepted(mail.recipients)

    def close(self) -> None:
        """Do nothing; this provider holds no resources."""


def format_email(mail: ComposedEmail) -> str:
    """Format ``mail`` for display, replacing control characters and truncating the body to 20,000 characters."""
    message = message_from_bytes(mail.data, policy=policy.default)
    lines = [
        "─" * 78,
        f"Envelope: {mail.envelope_sender or '<>'} → {', '.join(mail.recipients)}",
    ]
    lines += [f"{name}: {message[name]}" for name in _SHOWN_HEADERS if message[name] is not None]
    body = message.get_body(("plain", "html"))
    if isinstance(body, EmailMessage):
        text = _decode_text(body)
        lines += ["", text[:_MAX_BODY_LENGTH] + ("\n[…]" if len(text) > _MAX_BODY_LENGTH else "")]
    if message.is_multipart():
        lines += [
            f"[attachment: {part.get_filename() or 'unnamed'}, {part.get_content_type()}]"
            for part in message.iter_attachments()
        ]
    return "\n".join(_replace_unprintable(line) for line in "\n".join(lines).splitlines()) + "\n"


def _decode_text(part: EmailMessage) -> str:
    content = part.get_payload(decode=True)
    if not isinstance(content, bytes):
        return ""
    try:
        return content.decode(part.get_content_charset("utf-8"), "replace")
    except LookupError:
        return content.decode("utf-8", "replace")


def _replace_unprintable(line: str) -> str:
    return replace_control_characters(line, lambda character: character if character == "\t" else "�")
