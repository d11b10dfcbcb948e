"""Parse a row's ``attachments`` column, which is untrusted because any client can insert rows with raw SQL."""

from collections.abc import Callable
from typing import Any

from outbox_mail.constants import MAX_ATTACHMENTS
from outbox_mail.errors import AttachmentError
from outbox_mail.mail.attachments import validation
from outbox_mail.mail.attachments.storage_ref import StorageRef
from outbox_mail.mail.message import AttachmentRef


def parse_attachment_refs(value: object) -> tuple[AttachmentRef, ...]:
    """Parse the ``attachments`` column of a message and return its file references. Unknown keys are ignored.

    A missing ``content_type`` is guessed from the filename. Raises a permanent ``AttachmentError``
    (``attachment_invalid``) with the field's path, such as ``attachments[2].filename``.
    """
    if value is None:
        return ()
    if not isinstance(value, list):
        raise _build_error("attachments", f"must be a JSON array, not {type(value).__name__}")
    if len(value) > MAX_ATTACHMENTS:
        raise _build_error("attachments", f"too many attachments ({len(value)}); the limit is {MAX_ATTACHMENTS}")
    return tuple(_parse_ref(f"attachments[{index}]", item) for index, item in enumerate(value))


def _parse_ref(path: str, item: object) -> AttachmentRef:
    if not isinstance(item, dict):
        raise _build_error(path, f"must be a JSON object, not {type(item).__name__}")
    filename: str = _validate_field(path, item, "filename", validation.validate_filename)
    if item.get("content_type") is None:
        content_type = validation.guess_content_type(filename)
    else:
        content_type = _validate_field(path, item, "content_type", validation.validate_content_type)
    owned = item.get("owned", False)
    if not isinstance(owned, bool):
        raise _build_error(f"{path}.owned", f"must be true or false, not {type(owned).__name__}")
    content_id = item.get("content_id")
    if content_id is not None:
        content_id = _validate_field(path, item, "content_id", validation.validate_content_id)
    storage_ref = str(_validate_field(path, item, "storage_ref", StorageRef.parse))
    return AttachmentRef(filename, content_type, storage_ref, owned, content_id)


def _validate_field(path: str, item: dict[str, Any], field: str, check: Callable[[object], Any]) -> Any:
    if field not in item:
        raise _build_error(f"{path}.{field}", "the field is missing")
    try:
        return check(item[field])
    except ValueError as problem:
        raise _build_error(f"{path}.{field}", str(problem)) from None


def _build_error(path: str, problem: str) -> AttachmentError:
    return AttachmentError(
        "attachment_invalid",
        f"{path}: {problem}. Correct the attachments column in email_messages and requeue the message",
    )
