"""Read a prerendered email whose producer has declared that it holds no secrets."""

from collections.abc import Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from psycopg import Connection

from outbox_mail.errors import ComposeError
from outbox_mail.mail.attachments.content import LoadedAttachment
from outbox_mail.mail.attachments.deserialize import parse_attachment_refs
from outbox_mail.mail.compose.content import RenderedContent
from outbox_mail.mail.compose.prerendered import parse_prerendered_content
from outbox_mail.mail.outbox import MAIL
from outbox_mail.mail.providers.email_parts import extract_bodies_and_attachments
from outbox_mail.operations.messages.attachment_files import open_stores

if TYPE_CHECKING:
    from outbox_mail.settings import Settings


def load_readable_content(
    connection: Connection[Any], row: Mapping[str, Any], settings: Settings
) -> tuple[RenderedContent, list[LoadedAttachment]]:
    """Return the content, with its bodies extracted, and the attachments of a row from ``fetch_message()``.

    Raises ``DeliveryError`` if the content is malformed or its attachment store cannot be read.
    """
    table = MAIL.archive if "archived_at" in row else MAIL.table
    [parameters] = connection.execute(f"SELECT parameters FROM {table} WHERE id = %s", [row["id"]]).fetchone() or [{}]
    stores = open_stores(connection, row, settings)
    chunks = stores.load(parse_attachment_refs(row["attachments"]), timeout_seconds=settings.send_deadline_seconds)
    content = parse_prerendered_content(parameters, chunks)
    data: list[bytes] = []
    if content.entity is not None:
        data += [content.entity.head, b"\r\n"]
        content.entity.write_body(data.append)
    try:
        text, html, parts = extract_bodies_and_attachments(b"".join(data))
    except ValueError, RecursionError:
        raise ComposeError(
            "invalid_content", "parameters.content: has a malformed MIME part. Have the application send a new email"
        ) from None
    files = [
        LoadedAttachment(part.filename_with_extension, part.media_type, part.data, part.content_id) for part in parts
    ]
    return replace(content, text=text, html=html, images=[file for file in files if file.content_id]), files
