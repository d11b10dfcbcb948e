"""Loads attachments by their storage references."""

from typing import Any

import pytest

from outbox_mail.errors import AttachmentError
from outbox_mail.mail.attachments.stores import AttachmentStores
from outbox_mail.mail.message import AttachmentRef


def make_ref(storage_ref: str, filename: str = "a.txt") -> AttachmentRef:
    return AttachmentRef(filename, "text/plain", storage_ref)


def capture_load_error(stores: AttachmentStores, *storage_refs: str, **options: Any) -> AttachmentError:
    with pytest.raises(AttachmentError) as caught:
        stores.load([make_ref(storage_ref) for storage_ref in storage_refs], **options)
    return caught.value
