"""Write and list the attachment files that the outbox manages. Their names encode their creation time."""

import re
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import PurePosixPath
from typing import BinaryIO, Final

from uuid_utils import uuid7

from outbox_mail.errors import AttachmentError
from outbox_mail.mail.attachments.schemes import open_storage_folder
from outbox_mail.mail.attachments.storage_ref import StorageRef
from outbox_mail.mail.attachments.store_interface import StorageFolder, raise_store_unavailable

# A date folder, then a UUIDv7. Names are unique and sortable, and give the age without relying on store metadata.
_OWNED: Final = re.compile(r"(\d{4}-\d{2}-\d{2})/([0-9a-f]{32})(?:\.[a-z0-9]{1,10})?")
_SUFFIX: Final = re.compile(r"\.[a-z0-9]{1,10}")


def store_managed_file(folder: StorageRef, stream: BinaryIO, *, filename: str) -> str:
    """Save the stream as a uniquely named file in the given folder, and return the file's storage URL."""
    id_ = uuid7()
    suffix = PurePosixPath(filename).suffix.lower()
    day = datetime.fromtimestamp(id_.timestamp / 1000, UTC).date().isoformat()
    parts = (day, f"{id_.hex}{suffix if _SUFFIX.fullmatch(suffix) else ''}")
    try:
        open_storage_folder(folder).write(parts, stream)
    except ImportError as error:
        raise AttachmentError(
            "attachment_store_unknown",
            f"store: {error}. Install the driver for {folder.scheme}://, or use a file:// folder",
        ) from None
    except AttachmentError:
        raise
    except Exception as error:  # noqa: BLE001 - drivers raise whatever their SDK does
        raise_store_unavailable(folder, "written", error)
    return str(folder.join_path(*parts))


def is_managed_file(ref: StorageRef) -> bool:
    """Return whether the outbox created this file, judging by the format of the file's name."""
    return _OWNED.fullmatch("/".join(ref.parts[-2:])) is not None


def list_managed_files_before(ref: StorageRef, folder: StorageFolder, cutoff: datetime) -> Iterator[str]:
    """Yield the storage URLs of the attachment files that the outbox created before the ``cutoff`` time."""
    last_day = cutoff.astimezone(UTC).date().isoformat()
    for day in sorted(folder.list_date_folders()):
        if not re.fullmatch(r"\d{4}-\d{2}-\d{2}", day) or day > last_day:
            continue
        for name in sorted(folder.list_files(day)):
            match = _OWNED.fullmatch(f"{day}/{name}")
            if match and int(match[2][:12], 16) / 1000 < cutoff.timestamp():
                yield str(ref.join_path(day, name))
