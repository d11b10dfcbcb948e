"""What was erased, in a file beside the database: a restored backup has all of it again, and does not know.

A line is JSON, as ``outbox-mail history --export jsonl`` writes it. It names messages and events by their random ids.
Hashes of addresses would name people: whoever has the file could try addresses until one fits.
"""

from __future__ import annotations

import errno
import fcntl
import json
import os
from collections.abc import Iterable, Iterator, Sequence
from io import FileIO
from pathlib import Path
from typing import Any, Final, NamedTuple
from uuid import UUID

from outbox_mail.errors import UsageError

ERASE: Final = "erase"
FORGET: Final = "forget"


class Listed(NamedTuple):
    """Some that were erased together."""

    channel: str
    action: str
    """``erase``: the ids are those of messages; ``forget``: of events."""
    ids: Sequence[UUID]
    finished: bool = True
    """False: it broke off, or was under way when the journal was exported. Some of them may not have been erased."""


def add(path: str, channel: str, action: str, ids: Iterable[UUID]) -> None:
    """Write them down, on the disk when this returns; no ``path``: there is no list.

    Raises ``UsageError`` when the file can't be written.
    """
    named = sorted(map(str, ids))
    if not path or not named:
        return
    line = (json.dumps({"channel": channel, "action": action, "message_ids": named}) + "\n").encode()
    try:
        with open(path, "ab", buffering=0, opener=_for_its_owner) as file:
            _append(file, line)
    except OSError as error:
        raise UsageError(
            "erasure list", f"{path}: {error.strerror}", "Nothing is erased that can't be listed"
        ) from None


def _append(file: FileIO, line: bytes) -> None:
    # Until the file is closed: what is cut off below must not be another process's entry.
    fcntl.flock(file, fcntl.LOCK_EX)
    begins_at = file.seek(0, os.SEEK_END)
    try:
        written = file.write(line)
        os.fsync(file.fileno())
    except OSError:
        written = 0
    if written != len(line):
        # A full disk may have taken a part. The next entry would stand on the same line.
        file.truncate(begins_at)
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def _for_its_owner(path: str, flags: int) -> int:
    return os.open(path, flags, 0o600)


def read(path: Path) -> Iterator[Listed]:
    """What a list, or an exported journal, says of erasures. Raises ``UsageError`` for a file that is neither."""
    try:
        lines = path.read_text(encoding="utf-8").splitlines()
    except (OSError, UnicodeDecodeError) as error:
        raise UsageError("erasure list", f"{path}: {error}", "Name a file that can be read") from None
    for number, line in enumerate(lines, 1):
        try:
            entry: dict[str, Any] = json.loads(line)
            if entry["action"] in {ERASE, FORGET}:
                ids = [UUID(id_) for id_ in entry["message_ids"]]
                yield Listed(entry["channel"], entry["action"], ids, finished=not entry.get("unfinished"))
        except (ValueError, KeyError, TypeError, AttributeError, RecursionError):
            advice = "Name a list of erasures, or what outbox-mail history --export jsonl wrote"
            raise UsageError("erasure list", f"{path}: line {number} is no entry", advice) from None
