"""The interfaces of attachment stores."""

from typing import BinaryIO, NoReturn, Protocol

from outbox_mail.errors import AttachmentError, ErrorClass
from outbox_mail.mail.attachments.storage_ref import StorageRef


class FileSource(Protocol):
    """The interface for reading files from an attachment store.

    Methods raise ``FileNotFoundError`` for a missing file, and ``AttachmentError`` for an invalid or forbidden path.
    Any other exception means that the store is temporarily unavailable.
    """

    def read(self, parts: tuple[str, ...], max_bytes: int, timeout_seconds: float | None) -> bytes:
        """Return the file's content, or raise ``FileTooLargeError`` if the file is larger than ``max_bytes``."""
        ...


class StorageFolder(FileSource, Protocol):
    """An attachment store in a local or remote folder, whose files can also be written, listed and deleted."""

    def write(self, parts: tuple[str, ...], stream: BinaryIO) -> None:
        """Write a new file atomically. The file is durable when the call returns."""
        ...

    def remove(self, parts: tuple[str, ...]) -> None:
        """Delete the file from the attachment store."""
        ...

    def can_remove(self, parts: tuple[str, ...]) -> bool:
        """Return whether this process appears to have permission to delete the file, without deleting it."""
        ...

    def list_date_folders(self) -> list[str]:
        """Return the names of the store's top-level entries, which include one folder per day (YYYY-MM-DD)."""
        ...

    def list_files(self, day: str) -> list[str]:
        """Return the names of the files in the folder for the given day (YYYY-MM-DD)."""
        ...


class FileTooLargeError(Exception):
    """Raised when a file exceeds the size limit. ``size_bytes`` is the file's size, or None if it is unknown."""

    def __init__(self, size_bytes: int | None) -> None:
        super().__init__()
        self.size_bytes = size_bytes


class FolderNotFoundError(Exception):
    """Raised when the root folder of an attachment store is missing or empty, as with an unmounted volume."""


def raise_store_unavailable(ref: StorageRef, action: str, error: Exception) -> NoReturn:
    """Raise a retryable ``AttachmentError`` reporting that the attachment store is unavailable.

    Only the type of the original exception is included, because its message may contain credentials.
    """
    reason = (
        f" ({type(error).__name__}). Check that the attachment store is reachable and that its credentials are valid"
    )
    if isinstance(error, (FolderNotFoundError, FileNotFoundError)):
        if str(error) == "empty":
            reason = ": the store's folder is empty. Mount its volume, or add a placeholder file if this is expected"
        else:
            reason = ": the store's folder does not exist. Create it, or mount its volume"
    raise AttachmentError(
        "attachment_store_unavailable",
        f"{str(ref)!r} cannot currently be {action}{reason}",
        error_class=ErrorClass.UNAVAILABLE,
    ) from None
