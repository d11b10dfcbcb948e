"""``EMAIL_BACKEND = "outbox_mail.django.EmailBackend"``: what Django sends is written into the outbox."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import nullcontext
from typing import Any

from django.conf import settings
from django.core.mail import EmailMessage
from django.core.mail.backends.base import BaseEmailBackend
from django.db import DatabaseError, connections, transaction

from outbox_mail.django.convert import request_of
from outbox_mail.django.database import outbox_alias
from outbox_mail.errors import OutboxMailError
from outbox_mail.mail.enqueue import EMAIL_MESSAGES
from outbox_mail.mail.request import checked_row
from outbox_mail.outbox.write.rows import write_rows


class EmailBackend(BaseEmailBackend):
    """Writes each mail into the outbox, in the current transaction of the database that has it.

    ``using`` is that database's alias, else the setting ``OUTBOX_MAIL_DATABASE``, else ``default``.
    ``attachment_store`` takes mails that are too large for a row, else the setting ``OUTBOX_MAIL_ATTACHMENT_STORE``.
    """

    def __init__(
        self,
        fail_silently: bool = False,
        *,
        using: str | None = None,
        attachment_store: str | None = None,
        **kwargs: Any,
    ) -> None:
        """``kwargs`` are what Django passes to every backend, such as a user name for the mail server."""
        super().__init__(fail_silently=fail_silently, **kwargs)
        self.using = using or outbox_alias()
        self.attachment_store = attachment_store or getattr(settings, "OUTBOX_MAIL_ATTACHMENT_STORE", None) or None

    def send_messages(self, email_messages: Sequence[EmailMessage]) -> int:
        """Ask for the mails, all by one statement; returns how many will be sent.

        Raises ``InvalidRequestError`` that names the field which the outbox can't take, before anything is written; the
        database's errors pass through. With ``fail_silently`` such a mail is left out, and the transaction stays usable
        after an error of the database.
        """
        rows = []
        for message in email_messages:
            if not message.recipients():
                continue
            try:
                rows.append(checked_row(request_of(message, self.attachment_store)))
            except OutboxMailError:
                if not self.fail_silently:
                    raise
        try:
            with transaction.atomic(self.using) if self.fail_silently else nullcontext():
                write_rows(connections[self.using], EMAIL_MESSAGES, rows)
        except (OutboxMailError, DatabaseError):
            if not self.fail_silently:
                raise
            return 0
        return len(rows)
