"""Read a file of a local attachment store within a size limit and a timeout."""

import io
import os
import stat
import time
from typing import Final

from outbox_mail.errors import AttachmentError
from outbox_mail.mail.attachments.store_interface import FileTooLargeError

_CHUNK_BYTES: Final = 1 << 20


def read_and_close(file: int, max_bytes: int, timeout_seconds: float | None) -> bytes:
    """Read a regular file from the file descriptor ``file``, close the descriptor and return the content."""
    deadline = None if timeout_seconds is None else time.monotonic() + timeout_seconds
    try:
        _check_file_type_and_size(file, max_bytes)
        stream = open(file, "rb", buffering=0)  # noqa: SIM115 - a descriptor, closed below
    except BaseException:
        os.close(file)
        raise
    with stream:
        content = io.BytesIO()
        while chunk := stream.read(min(_CHUNK_BYTES, max_bytes + 1 - content.tell())):
            content.write(chunk)
            # The file may have grown since its size was checked.
            if content.tell() > max_bytes:
                raise FileTooLargeError(None)
            if deadline is not None and time.monotonic() > deadline:
                raise TimeoutError
        return content.getvalue()


def _check_file_type_and_size(file: int, max_bytes: int) -> None:
    status = os.fstat(file)
    if not stat.S_ISREG(status.st_mode):
        raise build_not_regular_file_error()
    if status.st_size > max_bytes:
        raise FileTooLargeError(status.st_size)


def build_not_regular_file_error() -> AttachmentError:
    """Return the error for a path that is a folder, a pipe or a device."""
    return AttachmentError("attachment_invalid", "the path is not a regular file. Use the path of a file")


def build_symlink_error() -> AttachmentError:
    """Return the error for a symbolic link that an attachment store is not allowed to follow."""
    return AttachmentError(
        "attachment_forbidden",
        "the path contains a symbolic link that cannot be followed. Links must resolve inside the store, "
        "and are followed only for reading. Copy the file into the store",
    )
