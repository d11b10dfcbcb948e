"""Read and delete attachment files, allowing access only to the database and the configured storage locations."""

import math
import re
import time
from collections.abc import Callable, Iterator, Sequence
from datetime import UTC, datetime, timedelta
from typing import Final

from outbox_mail.constants import MAX_ATTACHMENT_BYTES, MAX_MAIL_BYTES, Priority
from outbox_mail.errors import AttachmentError, ConfigurationError, ErrorClass
from outbox_mail.mail.attachments.content import LoadedAttachment
from outbox_mail.mail.attachments.database_refs import parse_database_ref
from outbox_mail.mail.attachments.managed_files import is_managed_file, list_managed_files_before
from outbox_mail.mail.attachments.read_slots import ReadSlots
from outbox_mail.mail.attachments.schemes import open_storage_folder
from outbox_mail.mail.attachments.storage_ref import StorageRef
from outbox_mail.mail.attachments.store_interface import (
    FileSource,
    FileTooLargeError,
    StorageFolder,
    raise_store_unavailable,
)
from outbox_mail.mail.message import AttachmentRef
from outbox_mail.text import HIDDEN

_MAX_QUOTED_LENGTH: Final = 200
_URL_CREDENTIALS: Final = re.compile(r"(?<=://)[^/@]*(?=@)|(?<=\?).+")


class AttachmentStores:
    """Reads and deletes attachment files in the storage locations that the settings allow.

    An instance is thread-safe and may be created before the process forks.
    """

    def __init__(
        self,
        allowed: Sequence[str],
        *,
        database: FileSource | None = None,
        owned: Sequence[str] = (),
        max_file_bytes: int = MAX_ATTACHMENT_BYTES,
        max_mail_bytes: int = MAX_MAIL_BYTES,
        max_concurrent_reads: float = math.inf,
    ) -> None:
        """Open the attachment folders, such as ``file:///srv/mail`` or ``s3://bucket/prefix``.

        ``allowed`` lists the folders that may be read, and ``owned`` lists the folders in which any file may be
        deleted. In other folders, only files that the outbox created may be deleted. ``max_concurrent_reads`` applies
        to each folder and priority, so that a bulk backlog cannot keep urgent email from a slow store.
        ``database`` reads the files in the ``email_outbox_files`` table.

        Raises ``ConfigurationError`` if a folder URL is malformed or its driver is not installed.
        """
        self._max_file_bytes = max_file_bytes
        self._max_mail_bytes = max_mail_bytes
        self._folders: list[tuple[StorageRef, StorageFolder]] = []
        for text in allowed:
            try:
                ref = StorageRef.parse_folder(text)
                self._folders.append((ref, open_storage_folder(ref)))
            except (ValueError, ImportError) as problem:
                raise ConfigurationError(
                    f"attachment_stores: {text.partition('://')[0]}://…: {problem}. "
                    "Use a folder URL such as file:///var/lib/app/mail-files or s3://bucket/prefix"
                ) from None
        self._database = database
        sources: list[FileSource | None] = [database, *(folder for _, folder in self._folders)]
        self._slots = {
            (source, priority): ReadSlots(max_concurrent_reads) for source in sources for priority in Priority
        }
        self._owned = tuple(self._parse_owned_folder(text) for text in owned)

    def load(
        self,
        refs: Sequence[AttachmentRef],
        *,
        timeout_seconds: float | None = None,
        reserve: Callable[[int], None] | None = None,
        unreserved_bytes: int = 0,
        priority: Priority = Priority.NORMAL,
    ) -> tuple[LoadedAttachment, ...]:
        """Read the attachments of one email into memory, and return them in their original order.

        Raises ``AttachmentError``. The permanent codes are ``attachment_invalid`` (malformed reference, or not a file),
        ``attachment_forbidden`` (outside the allowed stores, or a disallowed symbolic link), ``attachment_missing`` and
        ``attachment_too_large``. The transient code is ``attachment_store_unavailable`` (unreachable, or timed out).

        ``timeout_seconds`` covers all files. It interrupts asynchronous drivers, is checked between 1 MiB chunks for
        local files, and is checked only between files for other drivers.

        If the files total more than ``unreserved_bytes``, ``reserve`` is called with their total size before the excess
        is read. It may raise an exception to stop loading.
        """
        deadline = None if timeout_seconds is None else time.monotonic() + timeout_seconds
        loaded = []
        loaded_bytes, allowed_bytes = 0, unreserved_bytes if reserve else self._max_mail_bytes
        for index, ref in enumerate(refs):
            # This repeats if a file grows after it was measured.
            while isinstance(data := self._read_or_measure(ref, loaded_bytes, allowed_bytes, deadline, priority), int):
                allowed_bytes = loaded_bytes + data
                for later in refs[index + 1 :]:
                    size = self._read_or_measure(later, allowed_bytes, allowed_bytes, deadline, priority)
                    allowed_bytes += size if isinstance(size, int) else 0
                if reserve:
                    reserve(allowed_bytes)
            loaded_bytes += len(data)
            loaded.append(LoadedAttachment(ref.filename, ref.content_type, data, ref.content_id))
        return tuple(loaded)

    def has_file(self, storage_ref: str, *, timeout_seconds: float) -> bool:
        """Return whether the file exists, without reading its content.

        Raises ``AttachmentError`` if the location is not allowed, is not a file or cannot be reached.
        """
        try:
            self.measure_file(storage_ref, timeout_seconds=timeout_seconds)
        except FileNotFoundError:
            return False
        return True

    def measure_file(self, storage_ref: str, *, timeout_seconds: float) -> int | None:
        """Return the file's size in bytes, or None if it is being written, without reading its content.

        Raises ``FileNotFoundError`` if the file does not exist, and otherwise the same errors as ``has_file()``.
        """
        ref, source, parts = self._find_source(storage_ref)
        try:
            return len(source.read(parts, 0, timeout_seconds))
        except FileTooLargeError as error:
            return error.size_bytes
        except FileNotFoundError, AttachmentError:
            raise
        except Exception as error:  # noqa: BLE001 - drivers raise whatever their SDK does
            raise_store_unavailable(ref, "read", error)

    def remove(self, storage_ref: str) -> bool:
        """Delete a file from a folder. Return True if it was deleted, or False if it did not exist.

        The caller must ensure that no message references the file. Raises the same errors as ``load()``. Also raises
        ``AttachmentError`` (``attachment_not_owned``) if the outbox did not create the file and its folder is not
        listed in the ``owned_stores`` setting.
        """
        ref, folder, parts = self._resolve_storage_ref(storage_ref)
        if not is_managed_file(ref) and not any(ref.relative_to(owned) for owned in self._owned):
            raise AttachmentError(
                "attachment_not_owned",
                f"the file {_quote_truncated(storage_ref)} was not stored by the outbox, so it cannot be deleted. "
                "Add its folder to OUTBOX_MAIL_OWNED_STORES to allow its removal",
            )
        try:
            folder.remove(parts)
        except FileNotFoundError:
            return False
        except AttachmentError as error:
            raise AttachmentError(error.code, f"{_quote_truncated(storage_ref)}: {error}") from None
        except Exception as error:  # noqa: BLE001 - drivers raise whatever their SDK does
            raise_store_unavailable(ref, "changed", error)
        return True

    def can_remove(self, storage_ref: str) -> bool:
        """Return whether this process appears to have permission to delete the file.

        Raises ``AttachmentError`` if the location is not allowed or cannot be reached.
        """
        ref, folder, parts = self._resolve_storage_ref(storage_ref)
        try:
            return folder.can_remove(parts)
        except Exception as error:  # noqa: BLE001 - drivers raise whatever their SDK does
            raise_store_unavailable(ref, "inspected", error)

    def list_managed_files(self, prefix: str, older_than_seconds: float) -> Iterator[str]:
        """Yield the URLs of outbox-created attachment files that are older than the given age, oldest first.

        ``prefix`` is the URL of the attachment store to scan. Raises ``AttachmentError`` if that store is not
        allowed or cannot be reached.
        """
        found = next((store for store in self._folders if str(store[0]) == prefix.rstrip("/")), None)
        if found is None:
            raise AttachmentError(
                "attachment_forbidden",
                f"the folder {_quote_truncated(prefix)} is not listed in the attachment_stores setting. "
                "Add it to OUTBOX_MAIL_ATTACHMENT_STORES",
            )
        ref, folder = found
        cutoff = datetime.now(UTC) - timedelta(seconds=older_than_seconds)
        try:
            yield from list_managed_files_before(ref, folder, cutoff)
        except AttachmentError:
            raise
        except Exception as error:  # noqa: BLE001 - drivers raise whatever their SDK does
            raise_store_unavailable(ref, "listed", error)

    @property
    def allowed_folders(self) -> tuple[str, ...]:
        """The normalized URLs of the folders from which attachments may be read."""
        return tuple(str(ref) for ref, _ in self._folders)

    def _parse_owned_folder(self, text: str) -> StorageRef:
        try:
            ref = StorageRef.parse_folder(text)
        except ValueError as problem:
            raise ConfigurationError(f"owned_stores: {text.partition('://')[0]}://…: {problem}") from None
        if not any(ref == allowed or ref.relative_to(allowed) for allowed, _ in self._folders):
            raise ConfigurationError(
                f"owned_stores: {ref} is not inside attachment_stores. Add the folder to "
                "OUTBOX_MAIL_ATTACHMENT_STORES too"
            )
        return ref

    def _find_source(self, storage_ref: str) -> tuple[StorageRef, FileSource, tuple[str, ...]]:
        if self._database is not None and (file_id := parse_database_ref(storage_ref)):
            return StorageRef.parse(storage_ref), self._database, (str(file_id),)
        return self._resolve_storage_ref(storage_ref)

    def _resolve_storage_ref(self, storage_ref: str) -> tuple[StorageRef, StorageFolder, tuple[str, ...]]:
        try:
            ref = StorageRef.parse(storage_ref)
        except ValueError as problem:
            shown = _URL_CREDENTIALS.sub(HIDDEN, str(storage_ref))
            raise AttachmentError(
                "attachment_forbidden",
                f"storage_ref {_quote_truncated(shown)}: {problem}. Use the URL of a file in an allowed store",
            ) from None
        for root, folder in self._folders:
            if (parts := ref.relative_to(root)) is not None:
                return ref, folder, parts
        raise AttachmentError(
            "attachment_forbidden",
            f"storage_ref {_quote_truncated(storage_ref)} is outside the allowed attachment_stores. "
            "Add its folder to OUTBOX_MAIL_ATTACHMENT_STORES, or store the file elsewhere",
        )

    def _read_or_measure(
        self,
        attachment: AttachmentRef,
        loaded_bytes: int,
        allowed_bytes: int,
        deadline: float | None,
        priority: Priority,
    ) -> bytes | int:
        """Return the file's content, or only its size if that size plus ``loaded_bytes`` exceeds ``allowed_bytes``."""
        remaining_bytes = self._max_mail_bytes - loaded_bytes
        ref, source, parts = self._find_source(attachment.storage_ref)
        location = f"attachment {_quote_truncated(attachment.filename)} at {_quote_truncated(attachment.storage_ref)}"
        max_bytes = min(self._max_file_bytes, remaining_bytes)
        read_bytes = min(max_bytes, allowed_bytes - loaded_bytes)
        if deadline is not None and deadline <= time.monotonic():
            raise AttachmentError(
                "attachment_store_unavailable",
                f"{location}: timed out before the file could be read. Check whether the attachment store is "
                "responding slowly",
                error_class=ErrorClass.UNAVAILABLE,
            )
        try:
            with self._slots[source, priority].acquire(deadline):
                # To fsspec, a timeout of zero means no timeout.
                timeout_seconds = None if deadline is None else max(deadline - time.monotonic(), 0.001)
                return source.read(parts, read_bytes, timeout_seconds)
        except FileNotFoundError:
            raise AttachmentError(
                "attachment_missing", f"{location}: the file does not exist. Restore it and requeue the message"
            ) from None
        except FileTooLargeError as error:
            if read_bytes < (size_bytes := error.size_bytes or max_bytes) <= max_bytes:
                return size_bytes
            size = f"{error.size_bytes} bytes" if error.size_bytes is not None else "too many bytes"
            limit = (
                f"the limit is {self._max_file_bytes} (max_attachment_bytes)"
                if max_bytes == self._max_file_bytes
                else f"only {remaining_bytes} of the {self._max_mail_bytes} allowed per email remain (max_mail_bytes)"
            )
            raise AttachmentError(
                "attachment_too_large", f"{location}: the file has {size}; {limit}. Send a link instead"
            ) from None
        except AttachmentError as error:
            raise AttachmentError(
                error.code,
                f"{location}: {error}",
                error_class=error.error_class,
                retry_after_seconds=error.retry_after_seconds,
            ) from None
        except Exception as error:  # noqa: BLE001 - drivers raise whatever their SDK does
            raise_store_unavailable(ref, "read", error)


def _quote_truncated(text: object) -> str:
    return repr(text if len(str(text)) <= _MAX_QUOTED_LENGTH else f"{str(text)[:_MAX_QUOTED_LENGTH]}…")
