"""Read the list of messages that a provider or receiver has accepted, which is evidence that they were sent."""

import csv
import io
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple
from uuid import UUID

from psycopg import Connection

from outbox_mail.config.files import decode_text, describe_read_error, read_file
from outbox_mail.errors import UsageError
from outbox_mail.operations.filters import HAS_SEVERAL_RECIPIENTS, MessageFilter
from outbox_mail.operations.messages.action_registry import MessageAction
from outbox_mail.operations.messages.eligibility import build_eligibility_sql
from outbox_mail.operations.messages.queries import TIMEOUT_SECONDS
from outbox_mail.outbox.db.timeouts import begin_read_only_transaction
from outbox_mail.outbox.records import format_uuid_array

MAX_FILE_BYTES: Final = 50_000_000
# The whole cell must be the id, because a line of a raw log may be about a message that was rejected.
_ID: Final = re.compile(r"([0-9a-f]{32}|[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12})(?:@[\w.-]+)?", re.IGNORECASE)
_PADDING: Final = ' \t\xa0\ufeff"<>'
_TO_COMMAS: Final = str.maketrans(";\t|", ",,,")
"""No id contains a separator, and only the first column is read, so they need not be told apart."""


class SentIds(NamedTuple):
    """The content of a file of ids."""

    ids: frozenset[UUID]
    ignored_lines: list[int]
    """The numbers of the lines that are neither blank nor an id, such as another application's Message-ID."""


def read_sent_ids(path: Path) -> SentIds:
    """Read a file that has an id or a generated Message-ID in the first column of each line.

    Raises ``UsageError`` if the file cannot be read, or has no id at all.
    """
    try:
        text = decode_text(read_file(path, MAX_FILE_BYTES))
    except OSError as error:
        raise UsageError("--sent-ids", f"cannot read {path} ({describe_read_error(error)})", "Check the path") from None
    except ValueError as error:
        raise UsageError("--sent-ids", f"{path}: {error}", "Save the ids as UTF-8, in files of at most 50 MB") from None
    ids, ignored_lines = [], []
    for number, cells in _read_rows(path, text):
        if found := _ID.fullmatch(cells[0].strip(_PADDING)):
            ids.append(UUID(found[1]))
        elif any(cell.strip(_PADDING) for cell in cells):
            ignored_lines.append(number)
    if not ids:
        raise UsageError(
            "--sent-ids",
            f"no line of {path} starts with an id or a Message-ID that outbox-mail generated",
            "Put the ids in the first column",
        )
    return SentIds(frozenset(ids), ignored_lines)


def _read_rows(path: Path, text: str) -> Iterator[tuple[int, list[str]]]:
    """Yield the line number and the cells of each row that is not empty."""
    reader = csv.reader(io.StringIO(text.translate(_TO_COMMAS), newline=""), skipinitialspace=True)
    try:
        for cells in filter(None, reader):
            yield reader.line_num, cells
    except csv.Error as error:
        problem = f"{path}, line {reader.line_num}: {error}"
        raise UsageError("--sent-ids", problem, "Save the ids without the other columns") from None


def find_emails_with_several_recipients(
    connection: Connection[Any], action: MessageAction, criteria: MessageFilter
) -> list[UUID]:
    """Return the listed emails that the filter leaves out, because only some recipients may have been accepted."""
    if not criteria.sent_ids or not criteria.outbox.has_multiple_recipients:
        return []
    with begin_read_only_transaction(connection, TIMEOUT_SECONDS, advice="Split the file of --sent-ids"):
        rows = connection.execute(
            f"""SELECT m.id FROM {criteria.outbox.table} m
                WHERE m.id = ANY (%s::uuid[]) AND {build_eligibility_sql(action, criteria)}
                    AND {HAS_SEVERAL_RECIPIENTS}
                ORDER BY m.id""",
            [format_uuid_array(criteria.sent_ids)],
        ).fetchall()
    return [id_ for (id_,) in rows]
