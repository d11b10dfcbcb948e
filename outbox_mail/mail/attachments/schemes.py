"""Select the store implementation for a storage reference's scheme."""

import sys

from outbox_mail.config.extras import describe_missing_extras, find_missing_extras
from outbox_mail.config.platforms import url_path_to_file_path
from outbox_mail.mail.attachments.storage_ref import StorageRef
from outbox_mail.mail.attachments.store_interface import StorageFolder
lazy from outbox_mail.mail.attachments.remote import RemoteFolder


def open_storage_folder(ref: StorageRef) -> StorageFolder:
    """Return the local or remote attachment store for a storage URL, without connecting to it.

    Raises ``ImportError`` if the fsspec driver for the URL scheme is not installed.
    """
    if ref.scheme == "file":
        if sys.platform == "win32":
            from outbox_mail.mail.attachments.local_win32 import WindowsFolder as LocalFolder  # noqa: PLC0415
        else:
            from outbox_mail.mail.attachments.local import LocalFolder  # noqa: PLC0415 - only when used

        return LocalFolder(url_path_to_file_path("/" + "/".join(ref.parts)))
    if ref.scheme == "s3" and (missing := find_missing_extras("s3")):
        raise ImportError(describe_missing_extras("this store", missing))

    return RemoteFolder(ref)
