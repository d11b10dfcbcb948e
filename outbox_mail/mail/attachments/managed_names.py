"""Files that the system owns: written under names that tell their age, and found again by these."""

from __future__ import annotations

import re
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import PurePosixPath
from typing import BinaryIO, Final

from uuid_utils import uuid7

from outbox_mail.errors import AttachmentError
from outbox_mail.mail.attachments.folder import Folder, raise_unavailable
from outbox_mail.mail.attachments.schemes import open_folder
from outbox_mail.mail.attachments.storage_ref import StorageRef

# Day, then a UUIDv7: unique, in order, and its age can be read from the name, which no store can get wrong.
_OWNED: Final = re.compile(r"(\d{4}-\d{2}-\d{2})/([0-9a-f]{32})(?:\.[a-z0-9]{1,10})?")
_SUFFIX: Final = re.compile(r"\.[a-z0-9]{1,10}")


def store_owned(folder: StorageRef, stream: BinaryIO, *, filename: str) -> str:
    """Write ``stream`` under a new unique name in ``folder``; returns the name's reference."""
    id_ = uuid7()
    suffix = PurePosixPath(filename).suffix.lower()
    day = datetime.fromtimestamp(id_.timestamp / 1000, UTC).date().isoformat()
    parts = (day, f"{id_.hex}{suffix if _SUFFIX.fullmatch(suffix) else ''}")
    try:
        open_folder(folder).write(parts, stream)
    except ImportError as error:
        raise AttachmentError(
            "attachment_store_unknown",
            f"store: {error}. Install the driver for {folder.scheme}://, or use a file:// folder",
        ) from None
    except AttachmentError:
        raise
    except Exception as error:  # noqa: BLE001 - drivers raise whatever their SDK does
        raise_unavailable(folder, "written", error)
    return str(folder.child(*parts))


def is_owned(ref: StorageRef) -> bool:
    """Whether ``store_owned`` made this name: nobody else's file has one like it."""
    return _OWNED.fullmatch("/".join(ref.parts[-2:])) is not None


def owned_before(ref: StorageRef, folder: Folder, moment: datetime) -> Iterator[str]:
    """References of the files that ``store_owned`` wrote before ``moment``; never a file of anybody else's."""
    last_day = moment.astimezone(UTC).date().isoformat()
    for day in sorted(folder.days()):
        if not re.fullmatch(r"\d{4}-\d{2}-\d{2}", day) or day > last_day:
            continue
        for name in sorted(folder.names(day)):
            match = _OWNED.fullmatch(f"{day}/{name}")
            if match and int(match[2][:12], 16) / 1000 < moment.timestamp():
                yield str(ref.child(day, name))
