"""A local attachment store for Windows, which cannot open a file relative to a folder's descriptor."""

import os
import re
import secrets
import shutil
from pathlib import Path
from typing import BinaryIO, Final

from outbox_mail.errors import AttachmentError
from outbox_mail.mail.attachments.file_reading import build_not_regular_file_error, build_symlink_error, read_and_close
from outbox_mail.mail.attachments.store_interface import FolderNotFoundError

# Windows reads these as a drive, a data stream, a device or an alias of another file.
_RESERVED_NAME: Final = re.compile(
    r'.*[:<>"|\\].*|.*[. ]|(?:con|conin\$|conout\$|prn|aux|nul|(?:com|lpt)[0-9¹²³]) *(?:\..*)?', re.IGNORECASE
)


class WindowsFolder:
    """An attachment store in a local folder on Windows, with the same rules for symbolic links as ``LocalFolder``.

    A path is checked before it is opened, so a link created between those two steps is not detected.
    """

    def __init__(self, path: str) -> None:
        self._path = path

    def read(self, parts: tuple[str, ...], max_bytes: int, timeout_seconds: float | None) -> bytes:
        """Return the file's content."""
        path = self._resolve(parts)
        self._require_mounted()
        if path.exists() and not path.is_file():
            raise build_not_regular_file_error()
        return read_and_close(os.open(path, os.O_RDONLY | getattr(os, "O_BINARY", 0)), max_bytes, timeout_seconds)

    def write(self, parts: tuple[str, ...], stream: BinaryIO) -> None:
        """Write the file atomically, creating its per-day subfolder if needed. The store's root folder must exist."""
        path = self._locate(parts)
        path.parent.mkdir(exist_ok=True)
        temporary = path.with_name(f".{secrets.token_hex(8)}")
        try:
            with temporary.open("xb") as target:
                shutil.copyfileobj(stream, target)
                target.flush()
                os.fsync(target.fileno())
            temporary.replace(path)
        finally:
            temporary.unlink(missing_ok=True)

    def remove(self, parts: tuple[str, ...]) -> None:
        """Remove the file. For a symbolic link, remove the link and not its target."""
        path = self._locate(parts)
        self._require_mounted()
        if path.is_dir() and not path.is_symlink():
            raise build_not_regular_file_error()
        path.unlink()

    def can_remove(self, parts: tuple[str, ...]) -> bool:
        """Return False if the file is read-only. Access control lists are not checked."""
        path = self._locate(parts)
        return not path.exists() or os.access(path, os.W_OK)

    def list_date_folders(self) -> list[str]:
        """Return the names of the store's top-level folders, which include one folder per day (YYYY-MM-DD)."""
        with os.scandir(self._path) as entries:
            return [entry.name for entry in entries if entry.is_dir(follow_symlinks=False)]

    def list_files(self, day: str) -> list[str]:
        """Return the names of the files in the folder for the given day (YYYY-MM-DD)."""
        with os.scandir(self._locate((day, ""))) as entries:
            return [entry.name for entry in entries if entry.is_file(follow_symlinks=False)]

    def _resolve(self, parts: tuple[str, ...]) -> Path:
        """Return the file's real path, which must be inside the store."""
        root = self._find_root()
        path = Path(os.path.realpath(_join_path(root, parts)))
        if not path.is_relative_to(root):
            raise build_symlink_error()
        return path

    def _locate(self, parts: tuple[str, ...]) -> Path:
        """Return the file's path. Raises ``AttachmentError`` if a parent folder is a symbolic link or a junction."""
        folder = _join_path(self._find_root(), parts[:-1])
        if Path(os.path.realpath(folder)) != folder:
            raise build_symlink_error()
        return _join_path(folder, parts[-1:])

    def _find_root(self) -> Path:
        root = Path(os.path.realpath(self._path))
        if not root.is_dir():
            raise FolderNotFoundError
        return root

    def _require_mounted(self) -> None:
        with os.scandir(self._path) as entries:
            if next(entries, None) is None:
                raise FolderNotFoundError("empty")


def _join_path(folder: Path, parts: tuple[str, ...]) -> Path:
    if any(_RESERVED_NAME.fullmatch(part) for part in parts):
        raise AttachmentError(
            "attachment_forbidden", "the path contains a name that is not allowed on Windows. Rename the file"
        )
    return folder.joinpath(*parts)
