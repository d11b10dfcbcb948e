"""An attachment store backed by fsspec: object storage, FTP, SFTP, WebDAV or process memory."""

import shutil
from collections.abc import Callable
from http import HTTPStatus
from typing import Any, BinaryIO, Final

import fsspec
from fsspec.asyn import AsyncFileSystem, sync

from outbox_mail.errors import AttachmentError
from outbox_mail.mail.attachments.storage_ref import StorageRef
from outbox_mail.mail.attachments.store_interface import FileTooLargeError
lazy from outbox_mail.mail.attachments.http_client import create_http_client

REQUEST_TIMEOUT_SECONDS: Final = 10.0
"""The timeout for periodic jobs to look up or remove one file."""
_LIST_TIMEOUT_SECONDS: Final = 100.0
"""The timeout for listing a folder, which may be large."""
_HTTP_SCHEMES: Final = ("http", "https")
_NOT_FOUND_STATUSES: Final = (404, 410)
_CHUNK_BYTES: Final = 1 << 20
# These file systems wrap other stores, so a path inside them could point anywhere.
_WRAPPING_CLASSES: Final = frozenset({"AbstractArchiveFileSystem", "LocalFileSystem", "ChainedFileSystem"})
_WRAPPING_NAMES: Final = frozenset({"reference", "generic", "data", "git", "github", "gist", "jupyter", "jlab"})


class RemoteFolder:
    """An attachment store on a remote file system such as S3, accessed through fsspec.

    Credentials and endpoints come from the fsspec configuration, such as the ``FSSPEC_S3`` environment variable.
    """

    def __init__(self, ref: StorageRef) -> None:
        try:
            driver = fsspec.get_filesystem_class(ref.scheme)
        except ValueError:
            raise ImportError(f"fsspec has no driver for {ref.scheme}://") from None
        if ref.scheme in _WRAPPING_NAMES or any(base.__name__ in _WRAPPING_CLASSES for base in driver.__mro__):
            raise ImportError(
                f"{ref.scheme}:// is not supported, "
                "because this fsspec driver can read files outside the allowed folders"
            )
        self._ref = ref
        self._options: dict[str, Any] = {}
        if ref.scheme in _HTTP_SCHEMES:
            self._options["get_client"] = create_http_client

    def read(self, parts: tuple[str, ...], max_bytes: int, timeout_seconds: float | None) -> bytes:
        """Return the file's content. With async drivers (S3, GCS, Azure, HTTP), the timeout applies per request.

        Other drivers (FTP, SFTP, SMB) rely on their own configured timeouts.
        """
        fs, path = self._get_filesystem_and_path(parts)
        self._disable_listing_cache(fs)
        info = self._fetch_file_info(fs, path, timeout_seconds)
        if info.get("type") == "directory":
            raise AttachmentError("attachment_invalid", "the path is a folder. Use the path of a file")
        size_bytes = info.get("size")
        if not isinstance(size_bytes, int) or (size_bytes == 0 and self._has_http_body(fs, path, timeout_seconds)):
            raise AttachmentError(
                "attachment_invalid", "the store does not report the file's size. Copy the file to another store"
            )
        if size_bytes > max_bytes:
            raise FileTooLargeError(size_bytes)
        if size_bytes == 0:
            # Object stores reject range requests for empty objects.
            return b""
        # The extra byte reveals a file that has grown, which would otherwise be truncated.
        data: bytes = _call_filesystem(fs, "cat_file", timeout_seconds, path, start=0, end=size_bytes + 1)
        if len(data) != size_bytes:
            raise OSError("the attachment file changed while it was being read")
        return data

    def write(self, parts: tuple[str, ...], stream: BinaryIO) -> None:
        """Write the stream to a new file.

        An interrupted write may leave a partial file behind, but no message will ever reference that file.
        """
        fs, path = self._get_filesystem_and_path(parts)
        try:
            target = fs.open(path, "wb")
        except FileNotFoundError:
            # Create folders only on demand: object stores have none, and makedirs might create a bucket.
            fs.makedirs(path.rpartition("/")[0], exist_ok=True)
            target = fs.open(path, "wb")
        with target:
            shutil.copyfileobj(stream, target, _CHUNK_BYTES)

    def remove(self, parts: tuple[str, ...]) -> None:
        """Delete the file. With async drivers, each request times out after ``REQUEST_TIMEOUT_SECONDS``."""
        fs, path = self._get_filesystem_and_path(parts)
        self._disable_listing_cache(fs)
        if self._fetch_file_info(fs, path, REQUEST_TIMEOUT_SECONDS).get("type") == "directory":
            raise AttachmentError(
                "attachment_invalid",
                "the path is a folder, and only files can be removed. "
                "Delete the folder manually if it is no longer needed",
            )
        _call_filesystem(fs, "rm_file", REQUEST_TIMEOUT_SECONDS, path)

    def can_remove(self, parts: tuple[str, ...]) -> bool:  # noqa: ARG002 - as in ``Folder``
        """Return True, because remote permissions cannot be checked in advance."""
        return True

    def list_date_folders(self) -> list[str]:
        """Return the names of the store's top-level entries, which include one folder per day (YYYY-MM-DD)."""
        return self._list_entries(())

    def list_files(self, day: str) -> list[str]:
        """Return the names of the files in the folder for the given day (YYYY-MM-DD)."""
        return self._list_entries((day,))

    def _list_entries(self, parts: tuple[str, ...]) -> list[str]:
        fs, path = self._get_filesystem_and_path(parts)
        self._disable_listing_cache(fs)
        try:
            return [
                name.rstrip("/").rpartition("/")[2]
                for name in _call_filesystem(fs, "ls", _LIST_TIMEOUT_SECONDS, path, detail=False)
            ]
        except FileNotFoundError:
            # In an object store, a folder does not exist until it contains a file.
            return []

    def _fetch_file_info(self, fs: Any, path: str, timeout_seconds: float | None) -> dict[str, Any]:
        try:
            info: dict[str, Any] = _call_filesystem(fs, "info", timeout_seconds, path)
        except FileNotFoundError as error:
            # The HTTP driver raises FileNotFoundError for every failure, so inspect the cause.
            cause = error.__cause__ if self._ref.scheme in _HTTP_SCHEMES else None
            if cause is None or getattr(cause, "status", None) in _NOT_FOUND_STATUSES:
                raise
            raise cause from None
        return info

    def _has_http_body(self, fs: Any, path: str, timeout_seconds: float | None) -> bool:
        """Return whether an HTTP server sends content. Some announce a size of zero for files that they generate."""
        if self._ref.scheme not in _HTTP_SCHEMES:
            return False
        try:
            return bool(_call_filesystem(fs, "cat_file", timeout_seconds, path, start=0, end=1))
        except Exception as error:
            if getattr(error, "status", None) == HTTPStatus.REQUESTED_RANGE_NOT_SATISFIABLE:
                return False
            raise

    def _get_filesystem_and_path(self, parts: tuple[str, ...]) -> tuple[Any, str]:
        # fsspec keeps instances by process and thread, so nothing is shared across a fork.
        fs, root = fsspec.url_to_fs(str(self._ref), **self._options)
        return fs, "/".join((root.rstrip("/"), *parts))

    @staticmethod
    def _disable_listing_cache(fs: Any) -> None:
        # A cached directory listing would make newer files appear to be missing.
        fs.dircache.use_listings_cache = False
        fs.dircache.clear()


def _call_filesystem(fs: Any, name: str, timeout_seconds: float | None, *args: Any, **kwargs: Any) -> Any:
    if isinstance(fs, AsyncFileSystem) and not fs.asynchronous:
        return sync(fs.loop, getattr(fs, f"_{name}"), *args, timeout=timeout_seconds, **kwargs)
    method: Callable[..., Any] = getattr(fs, name)
    return method(*args, **kwargs)
