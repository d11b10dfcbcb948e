"""What the service does for its callers. All of it waits for the database, so it runs in threads."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final
from uuid import UUID

import psycopg

from outbox_mail.api.convert import event_request, message_request, placed
from outbox_mail.api.problem_details import Problem
from outbox_mail.errors import (
    AttachmentError,
    DatabaseUnavailableError,
    IdempotencyKeyError,
    InvalidRequestError,
    NotFoundError,
    TemplateError,
    cause_of,
    is_not_migrated,
)
from outbox_mail.events.emission import emit, emit_many
from outbox_mail.mail.enqueue import enqueue, enqueue_many
from outbox_mail.mail.request import MessageRequest
from outbox_mail.mail.templates import Templates
from outbox_mail.manifests import complete
from outbox_mail.operations.auth.api_tokens import Caller
from outbox_mail.operations.messages.queries import show
from outbox_mail.outbox.db.pool import Database

RETRY_AFTER_SECONDS: Final = 5

_log = logging.getLogger(__name__)


class Service:
    """Safe for threads. Each call raises ``Problem`` for what can't be done.

    Without ``templates`` no caller may ask for mail.
    """

    def __init__(self, database: Database, templates: Templates | None) -> None:
        self._database, self._templates = database, templates

    def enqueue(self, caller: Caller, asked: Any) -> list[UUID]:
        """Write the message, or the list of them, and return the ids when they are committed."""
        with _problems():
            messages = [message_request(caller, one, place) for one, place in placed(asked, "messages")]
            with self._database.connection() as connection:
                if not isinstance(asked, list):
                    # One statement, which commits by itself.
                    return [enqueue(connection, manifests=self, **messages[0])]
                with connection.transaction():
                    return enqueue_many(connection, messages, manifests=self)

    def emit(self, caller: Caller, asked: Any) -> list[UUID]:
        """The same for events."""
        with _problems():
            events = [event_request(caller, one, place) for one, place in placed(asked, "events")]
            with self._database.connection() as connection, connection.transaction():
                return emit_many(connection, events) if isinstance(asked, list) else [emit(connection, **events[0])]

    def show(self, caller: Caller, id_: str) -> dict[str, Any]:
        """A message that ``caller`` asked for, as ``outbox-mail show`` has it."""
        with _problems(), self._database.connection() as connection:
            try:
                found = show(connection, UUID(id_))
                if caller.tag in found["tags"]:
                    return found
            except (NotFoundError, ValueError):
                pass
        raise Problem(404, f"There is no message {id_[:40]} that this token asked for. Old ones are removed")

    def look(self) -> None:
        """Raise ``Problem`` if no message could be written now."""
        with _problems(), self._database.connection() as connection:
            connection.execute("SELECT FROM email_messages LIMIT 0")

    def close(self) -> None:
        """Let the connections go."""
        self._database.close()

    def completed(self, message: MessageRequest) -> MessageRequest:
        """With what its template says: ``enqueue_many`` asks for it."""
        if self._templates is None:
            return message
        try:
            return complete(message, self._templates.manifest(message["template"]))
        except TemplateError as error:
            if error.code != "template_not_found":
                return message  # It waits until somebody has mended the template.
            name = message["template"][:100]
            raise InvalidRequestError("template", f"there is no template {name!r}", "Mend the name") from None


@contextmanager
def _problems() -> Iterator[None]:
    """Errors in the words of HTTP."""
    try:
        yield
    except IdempotencyKeyError as error:
        raise Problem(422, str(error), field=error.field, earlier_id=error.earlier_id) from None
    except InvalidRequestError as error:
        raise Problem(422, str(error), field=error.field) from None
    except AttachmentError:
        raise later("The attachment store can't be written") from None
    except DatabaseUnavailableError as error:
        _log.warning("request_put_off", extra={"error": cause_of(error)})
        raise later("The database does not answer") from None
    except psycopg.Error as error:
        if is_not_migrated(error):
            raise later("The database has not the tables of this version") from None
        if isinstance(error, psycopg.errors.UniqueViolation):
            raise later("Somebody else used the idempotency key at the same moment") from None
        raise


def later(why: str) -> Problem:
    """What is to be asked again: whether it was written is not known."""
    return Problem(
        503,
        f"{why}. Send the request again, with the same idempotency key",
        retry_after_seconds=RETRY_AFTER_SECONDS,
    )
