"""The attachments of the emails that a test has enqueued."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from uuid import UUID

from outbox_mail.mail.attachments.database_refs import build_database_ref
from outbox_mail.mail.attachments.store_interface import FileTooLargeError


@dataclass(frozen=True)
class RecordedAttachment:
    """An attachment of an enqueued email. An inline image has a ``content_id``."""

    filename: str
    content_type: str
    content_id: str | None
    _read: Callable[[], bytes] = field(repr=False, compare=False)

    @property
    def content(self) -> bytes:
        """The file's bytes. Raises ``AttachmentError`` if they are in a store that a worker could not read."""
        return self._read()


class RecordedFiles:
    """A ``FileSource`` for the ``email_outbox_files`` rows of a test, which may be uncommitted or on SQLite."""

    def __init__(self, files: Mapping[str, bytes]) -> None:
        self._files = files

    def read(self, parts: tuple[str, ...], max_bytes: int, timeout_seconds: float | None) -> bytes:  # noqa: ARG002
        """Return the file's content, or raise ``FileTooLargeError`` if the file is larger than ``max_bytes``."""
        content = self._files.get(build_database_ref(UUID(parts[0])))
        if content is None:
            raise FileNotFoundError(parts[0])
        if len(content) > max_bytes:
            raise FileTooLargeError(len(content))
        return content
