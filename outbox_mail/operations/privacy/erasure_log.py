"""Record erasures in a file outside the database, so that they can be repeated after a backup is restored.

Each line is a JSON object in the format of ``outbox-mail history --export jsonl``. Messages and events are
identified only by their ids. Hashes of email addresses are not stored, because they could be reversed by guessing
addresses.
"""

import errno
import json
import os
import sys
from collections.abc import Iterable, Iterator, Sequence
from io import FileIO
from pathlib import Path
from typing import Any, Final, NamedTuple
from uuid import UUID

from outbox_mail.config.platforms import require_posix
from outbox_mail.errors import UsageError

if sys.platform != "win32":
    import fcntl

ERASE: Final = "erase"
FORGET: Final = "forget"
REDACT: Final = "redact"


class ErasureEntry(NamedTuple):
    """A set of messages or events that were erased together."""

    channel: str
    action: str
    """``erase`` for deleted messages, ``forget`` for erased event payloads, or ``redact`` for a replaced address."""
    ids: Sequence[UUID]
    finished: bool = True
    """False if the erasure had not completed when the log was exported, so some listed items may not be erased."""


def append_erasure_entry(path: str, channel: str, action: str, ids: Iterable[UUID]) -> None:
    """Append the erased ids to the erasure log file, and flush the file to disk.

    Nothing is written if ``path`` or ``ids`` is empty. Raises ``UsageError`` if the file cannot be written.
    """
    sorted_ids = sorted(map(str, ids))
    if not path or not sorted_ids:
        return
    require_posix("writing the erasure log")
    line = (json.dumps({"channel": channel, "action": action, "message_ids": sorted_ids}) + "\n").encode()
    try:
        with open(path, "ab", buffering=0, opener=_open_private_file) as file:
            _append_line_atomically(file, line)
    except OSError as error:
        raise UsageError(
            "erasure list", f"{path}: {error.strerror}", "Make the file writable: every erasure must be recorded there"
        ) from None


def _append_line_atomically(file: FileIO, line: bytes) -> None:
    # Hold the lock until the file is closed, so that the truncation below cannot remove another process's entry.
    if sys.platform != "win32":
        fcntl.flock(file, fcntl.LOCK_EX)
    offset = file.seek(0, os.SEEK_END)
    try:
        written = file.write(line)
        os.fsync(file.fileno())
    except OSError:
        written = 0
    if written != len(line):
        # Remove a partial write caused by a full disk, or the next entry would continue on the same line.
        file.truncate(offset)
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def _open_private_file(path: str, flags: int) -> int:
    return os.open(path, flags, 0o600)


def read_erasure_entries(path: Path) -> Iterator[ErasureEntry]:
    """Yield the erasures recorded in an erasure log file or an exported audit log.

    Raises ``UsageError`` if the file cannot be read or contains an invalid line.
    """
    try:
        lines = path.read_text(encoding="utf-8").splitlines()
    except (OSError, UnicodeDecodeError) as error:
        raise UsageError("erasure list", f"{path}: {error}", "Specify a readable file") from None
    for number, line in enumerate(lines, 1):
        try:
            entry: dict[str, Any] = json.loads(line)
            if entry["action"] in {ERASE, FORGET, REDACT}:
                ids = [UUID(id_) for id_ in entry["message_ids"]]
                yield ErasureEntry(entry["channel"], entry["action"], ids, finished=not entry.get("unfinished"))
        except ValueError, KeyError, TypeError, AttributeError, RecursionError:
            advice = "Specify an erasure list, or the output of outbox-mail history --export jsonl"
            raise UsageError("erasure list", f"{path}: line {number} is not a valid entry", advice) from None
