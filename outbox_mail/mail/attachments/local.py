"""A local attachment store that paths and symbolic links cannot escape."""

import contextlib
import errno
import os
import secrets
import shutil
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO, Final

from outbox_mail.errors import AttachmentError
from outbox_mail.mail.attachments.file_reading import build_not_regular_file_error, build_symlink_error, read_and_close
from outbox_mail.mail.attachments.store_interface import FolderNotFoundError

_CHUNK_BYTES: Final = 1 << 20
_MAX_REOPENS: Final = 10
_FOLDER_FLAGS: Final = os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC
# Without O_NONBLOCK, opening a named pipe would block until a writer appears.
_FILE_FLAGS: Final = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC


class LocalFolder:
    """An attachment store in a local folder.

    Reading follows symbolic links that resolve inside the folder, as in a Kubernetes volume. Writing and removing never
    follow symbolic links. The path of the folder itself may contain links.
    """

    def __init__(self, path: str) -> None:
        self._path = path

    def read(self, parts: tuple[str, ...], max_bytes: int, timeout_seconds: float | None) -> bytes:
        """Return the file's content.

        The timeout is checked after each 1 MiB chunk, so it cannot interrupt a read that hangs, for example on NFS.
        """
        return read_and_close(self._open_for_reading(parts), max_bytes, timeout_seconds)

    def write(self, parts: tuple[str, ...], stream: BinaryIO) -> None:
        """Write the file atomically, creating its per-day subfolder if needed. The store's root folder must exist."""
        with self._open_parent(parts[:1]) as root, contextlib.suppress(FileExistsError):
            os.mkdir(parts[0], dir_fd=root)
            os.fsync(root)
        with self._open_parent(parts) as folder:
            temporary_name = f".{secrets.token_hex(8)}"
            file = os.open(temporary_name, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o666, dir_fd=folder)
            try:
                with open(file, "wb") as target:  # noqa: PTH123 - it is a descriptor
                    shutil.copyfileobj(stream, target, _CHUNK_BYTES)
                    target.flush()
                    os.fsync(file)
                os.rename(temporary_name, parts[-1], src_dir_fd=folder, dst_dir_fd=folder)
            except BaseException:
                with contextlib.suppress(FileNotFoundError):
                    os.unlink(temporary_name, dir_fd=folder)
                raise
            # Make the directory entry durable before a row that references it is committed.
            os.fsync(folder)

    def remove(self, parts: tuple[str, ...]) -> None:
        """Remove the file. For a symbolic link, remove the link and not its target."""
        with self._detect_unmounted_store(), self._open_parent(parts) as folder:
            status = os.stat(parts[-1], dir_fd=folder, follow_symlinks=False)
            if stat.S_ISDIR(status.st_mode):
                raise AttachmentError(
                    "attachment_invalid",
                    "the path is a folder, and only files can be removed. "
                    "Delete the folder manually if it is no longer needed",
                )
            os.unlink(parts[-1], dir_fd=folder)

    def can_remove(self, parts: tuple[str, ...]) -> bool:
        """Return False if the file's folder is mounted read-only or not writable by this user."""
        with self._open_parent(parts) as folder:
            return os.access(".", os.W_OK | os.X_OK, dir_fd=folder, effective_ids=True)

    def list_date_folders(self) -> list[str]:
        """Return the names of the store's top-level folders, which include one folder per day (YYYY-MM-DD)."""
        with os.scandir(self._path) as entries:
            return [entry.name for entry in entries if entry.is_dir(follow_symlinks=False)]

    def list_files(self, day: str) -> list[str]:
        """Return the names of the files in the folder for the given day (YYYY-MM-DD)."""
        with self._open_parent((day, "")) as folder, os.scandir(folder) as entries:
            return [entry.name for entry in entries if entry.is_file(follow_symlinks=False)]

    def _open_for_reading(self, parts: tuple[str, ...]) -> int:
        """Open the file that the path resolves to, and return its descriptor."""
        with self._detect_unmounted_store():
            resolved = self._resolve_links(parts)
            for _ in range(_MAX_REOPENS):
                try:
                    return self._open_resolved(*resolved)
                except FileNotFoundError, FolderNotFoundError:
                    # A volume update swaps a link and then deletes its previous target.
                    previous, resolved = resolved, self._resolve_links(parts)
                    if resolved == previous:
                        raise
            return self._open_resolved(*resolved)

    def _resolve_links(self, parts: tuple[str, ...]) -> tuple[str, tuple[str, ...]]:
        """Return the real path of the store, and the real path of the file relative to it."""
        root = os.path.realpath(self._path)
        try:
            target = Path(os.path.realpath(Path(root, *parts)))
        except OSError, RecursionError:  # A link was removed meanwhile, or the chain of links is too long.
            return root, parts
        if not target.is_relative_to(root):
            raise build_symlink_error()
        return root, target.relative_to(root).parts or (".",)

    def _open_resolved(self, root: str, parts: tuple[str, ...]) -> int:
        """Open a file without following symbolic links, in case one was added after the path was checked."""
        with self._open_parent(parts, root) as folder:
            return _open_file(parts[-1], folder)

    @contextlib.contextmanager
    def _detect_unmounted_store(self) -> Iterator[None]:
        """Convert ``FileNotFoundError`` to ``FolderNotFoundError`` if the store's root folder is empty.

        An empty root folder usually means that its volume is not mounted.
        """
        try:
            yield
        except FileNotFoundError:
            with os.scandir(self._path) as entries:
                if next(entries, None) is None:
                    raise FolderNotFoundError("empty") from None
            raise

    @contextlib.contextmanager
    def _open_parent(self, parts: tuple[str, ...], root: str | None = None) -> Iterator[int]:
        try:
            folder = os.open(root or self._path, _FOLDER_FLAGS)
        except FileNotFoundError, NotADirectoryError:
            raise FolderNotFoundError from None
        try:
            # Opening one component at a time keeps a symlink from being swapped in after the path was validated.
            for part in parts[:-1]:
                inner = _open_folder(part, folder)
                os.close(folder)
                folder = inner
            yield folder
        finally:
            os.close(folder)


def _open_folder(name: str, folder: int) -> int:
    try:
        return os.open(name, _FOLDER_FLAGS | os.O_NOFOLLOW, dir_fd=folder)
    except OSError as error:
        # Linux reports a link as ENOTDIR, and other systems as ELOOP.
        if error.errno not in {errno.ENOTDIR, errno.ELOOP}:
            raise
        if stat.S_ISLNK(os.stat(name, dir_fd=folder, follow_symlinks=False).st_mode):
            raise build_symlink_error() from None
        raise FileNotFoundError from None


def _open_file(name: str, folder: int) -> int:
    try:
        return os.open(name, _FILE_FLAGS, dir_fd=folder)
    except OSError as error:
        if error.errno == errno.ELOOP:
            raise build_symlink_error() from None
        if error.errno in {errno.ENXIO, errno.EOPNOTSUPP}:  # A socket, on Linux and on macOS.
            raise build_not_regular_file_error() from None
        raise
