"""The files of a personal data export."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from psycopg import Connection

from outbox_mail.errors import ConfigurationError, DeliveryError
from outbox_mail.mail.attachments.deserialize import parse_attachment_refs
from outbox_mail.mail.templates.names import PRERENDERED, PRERENDERED_READABLE
from outbox_mail.operations.formatting import format_json
from outbox_mail.operations.messages.attachment_files import open_stores
from outbox_mail.operations.messages.downloads import sanitize_filename
from outbox_mail.operations.messages.prerendered_content import load_readable_content
from outbox_mail.operations.privacy.personal_data import format_personal_data_export
from outbox_mail.settings import Settings


def generate_export_files(
    data: Mapping[str, Any],
    settings: Settings,
    warn: Callable[[str], object],
    *,
    connection: Connection[Any] | None = None,
) -> Iterator[tuple[str, bytes]]:
    """Yield the relative path and content of each file for the result of ``export_personal_data()``.

    Attachments that the application manages are skipped. ``warn`` is called for each attachment that cannot be read.
    ``connection`` is needed for the attachments that are in the database or part of a readable Django email.
    """
    yield "person.json", f"{format_json(data)}\n".encode()
    yield "person.txt", ("\n".join(format_personal_data_export(data)) + "\n").encode()
    for message in data["messages"]:
        if message["template"] == PRERENDERED:  # Its files are chunks of its secret content.
            continue
        stored = message.get("attachments", ())
        for number, attachment in enumerate(stored, 1):
            if attachment.get("owned") is True:
                with _report_errors(message, warn):
                    for loaded in open_stores(connection, message, settings).load(parse_attachment_refs([attachment])):
                        yield _build_path(message, number, loaded.filename), loaded.data
        if message["template"] == PRERENDERED_READABLE and connection is not None:
            with _report_errors(message, warn):
                _, parts = load_readable_content(connection, {"attachments": [], **message}, settings)
                for number, part in enumerate(parts, len(stored) + 1):
                    yield _build_path(message, number, part.filename), part.data


@contextmanager
def _report_errors(message: Mapping[str, Any], warn: Callable[[str], object]) -> Iterator[None]:
    try:
        yield
    except (DeliveryError, ConfigurationError) as error:
        warn(f"{message['id']}: an attachment could not be exported: {error}")


def _build_path(message: Mapping[str, Any], number: int, filename: str) -> str:
    return f"attachments/{message['id']}/{number}-{sanitize_filename(filename)}"
