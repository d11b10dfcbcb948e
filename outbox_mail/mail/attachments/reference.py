"""The ``Attachment`` class, which applications pass to ``enqueue()`` to attach a file to an email."""

import io
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, BinaryIO, Final, Self

from outbox_mail.constants import MAX_ATTACHMENT_BYTES
from outbox_mail.errors import InvalidRequestError
from outbox_mail.mail.attachments import validation
from outbox_mail.mail.attachments.database_refs import DATABASE_REF_PREFIX
from outbox_mail.mail.attachments.managed_files import store_managed_file
from outbox_mail.mail.attachments.storage_ref import StorageRef
from outbox_mail.outbox.write.lazy_strings import convert_to_string, is_string_like

_UNSAVED_REF: Final = f"{DATABASE_REF_PREFIX}unsaved"
"""The ``storage_ref`` of an attachment that holds its content. Each enqueue call chooses the real one."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Attachment:
    """A file to attach to an email. Create one with ``from_bytes``, ``from_file`` or ``ref``.

    A file in a store must exist until the email is sent. The store must be in ``OUTBOX_MAIL_ATTACHMENT_STORES``,
    or the email becomes FAILED with the code ``attachment_forbidden``. An invalid argument raises
    ``InvalidRequestError``.
    """

    filename: str
    content_type: str
    storage_ref: str
    owned: bool = False
    content_id: str | None = None
    size_bytes: int | None = None
    """The file size, set by ``from_bytes`` and ``from_file``.

    ``enqueue`` rejects attachments that total more than 25 MB. If the service's ``max_mail_bytes`` is higher, use
    None to leave the check to the service.
    """
    # Set only if the file has no store, until an enqueue call writes it.
    content: bytes | None = field(default=None, repr=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "filename", _clean_filename(self.filename))
        content_type = _validate_field(
            "content_type", validation.validate_content_type, self.content_type, "Pass a type such as 'application/pdf'"
        )
        object.__setattr__(self, "content_type", content_type)
        _validate_field(
            "storage_ref", StorageRef.parse, self.storage_ref, "Pass a URL such as 'file:///folder/a.pdf' or 's3://…'"
        )
        if not isinstance(self.owned, bool):
            raise InvalidRequestError(
                "owned", f"expected a bool, got {type(self.owned).__name__}", "Pass True or False"
            )
        if self.size_bytes is not None and type(self.size_bytes) is not int:
            raise InvalidRequestError(
                "size_bytes", f"expected an int, got {type(self.size_bytes).__name__}", "Pass an integer or None"
            )
        if self.content is not None and (type(self.content) is not bytes or self.storage_ref != _UNSAVED_REF):
            raise InvalidRequestError("content", "cannot be set directly", "Use Attachment.from_bytes()")
        if self.content_id is not None:
            _validate_field(
                "content_id",
                validation.validate_content_id,
                self.content_id,
                "Pass an id such as 'logo' and reference it as cid:logo",
            )

    @classmethod
    def ref(
        cls,
        *,
        filename: str,
        content_type: str | None = None,
        storage_ref: str,
        owned: bool = False,
        content_id: str | None = None,
    ) -> Self:
        """Create an attachment that refers to an existing file. The file is not read or copied.

        Args:
            filename: The name that the recipient sees. Any text is accepted: slashes become underscores, control
                characters are replaced or removed, and a long name is shortened to 200 characters, keeping its
                extension.
            content_type: The MIME type. It is guessed from the filename by default.
            storage_ref: The file's URL, such as ``s3://bucket/mail/invoice.pdf``.
            owned: Whether retention deletes the file once no email refers to it. Its folder must be in
                ``OUTBOX_MAIL_OWNED_STORES``.
            content_id: Identifies an inline image that the HTML references as ``<img src="cid:…">``.
        """
        if content_type is None:
            content_type = validation.guess_content_type(_clean_filename(filename))
        return cls(
            filename=filename,
            content_type=content_type,
            storage_ref=storage_ref,
            owned=owned,
            content_id=content_id,
        )

    @classmethod
    def from_bytes(
        cls,
        data: bytes,
        *,
        filename: str,
        store: str | None = None,
        content_type: str | None = None,
        content_id: str | None = None,
        max_bytes: int = MAX_ATTACHMENT_BYTES,
    ) -> Self:
        """Create an attachment from bytes.

        ``enqueue()`` writes the file to the database, in your transaction. It is deleted once no email refers to it.

        Args:
            data: The file's content.
            filename: As in ``ref()``.
            store: A folder to write the file to instead, immediately, such as ``file:///var/lib/app/mail-files`` or
                ``s3://bucket/mail``. A local folder must already exist; other stores require fsspec and a driver.
            content_type: As in ``ref()``.
            content_id: As in ``ref()``.
            max_bytes: The size limit. Raise it together with ``OUTBOX_MAIL_MAX_ATTACHMENT_BYTES``.

        Raises:
            AttachmentError: The store is not writable. The code is ``attachment_store_unavailable``.
        """
        if not isinstance(data, (bytes, bytearray, memoryview)):
            raise InvalidRequestError(
                "data",
                f"expected bytes, got {type(data).__name__}",
                "Pass the file's content as bytes. For a string, call its encode() method first",
            )
        size_bytes = memoryview(data).nbytes
        if size_bytes > max_bytes:
            raise InvalidRequestError(
                "data",
                f"the attachment is too large ({size_bytes} bytes)",
                f"Attach at most {max_bytes} bytes, or send a link instead",
            )
        return cls._store_stream(io.BytesIO(data), size_bytes, filename, store, content_type, content_id)

    @classmethod
    def from_file(
        cls,
        path: str | Path,
        *,
        store: str | None = None,
        filename: str | None = None,
        content_type: str | None = None,
        content_id: str | None = None,
        max_bytes: int = MAX_ATTACHMENT_BYTES,
    ) -> Self:
        """Create an attachment from a copy of a local file, as ``from_bytes()`` does.

        Args:
            path: The file to copy. It is read immediately.
            store: As in ``from_bytes()``.
            filename: The name that the recipient sees. It defaults to the file's own name.
            content_type: As in ``ref()``.
            content_id: As in ``ref()``.
            max_bytes: As in ``from_bytes()``.
        """
        source = Path(path)
        try:
            if not source.is_file():
                raise InvalidRequestError("path", f"{str(source)!r} is not a file", "Pass the path of a file")
            size_bytes = source.stat().st_size
            if size_bytes > max_bytes:
                raise InvalidRequestError(
                    "path",
                    f"the file {str(source)!r} is too large ({size_bytes} bytes)",
                    f"Attach at most {max_bytes} bytes, or send a link instead",
                )
            stream = source.open("rb")
        except (OSError, ValueError) as error:
            if isinstance(error, InvalidRequestError):
                raise
            raise InvalidRequestError(
                "path",
                f"the file {str(source)!r} can't be read: {type(error).__name__}",
                "Check that the file exists and is readable",
            ) from None
        with stream:
            display_name = source.name if filename is None else filename
            return cls._store_stream(stream, size_bytes, display_name, store, content_type, content_id)

    @classmethod
    def _store_stream(
        cls,
        stream: BinaryIO,
        size_bytes: int,
        filename: str,
        store: str | None,
        content_type: str | None,
        content_id: str | None,
    ) -> Self:
        if store is None:
            draft = cls.ref(
                filename=filename,
                content_type=content_type,
                storage_ref=_UNSAVED_REF,
                owned=True,
                content_id=content_id,
            )
            content = stream.read()
            return replace(draft, content=content, size_bytes=len(content))
        # Everything is checked before the first byte is written.
        folder: StorageRef = _validate_field(
            "store", StorageRef.parse_folder, store, "Pass a folder, such as 'file:///folder'"
        )
        draft = cls.ref(
            filename=filename,
            content_type=content_type,
            storage_ref=f"{folder}/new",
            owned=True,
            content_id=content_id,
        )
        return cls(
            filename=draft.filename,
            content_type=draft.content_type,
            storage_ref=store_managed_file(folder, stream, filename=draft.filename),
            owned=True,
            content_id=content_id,
            size_bytes=size_bytes,
        )

    def as_json(self) -> dict[str, Any]:
        """Return this attachment as the JSON object that is stored in the message's ``attachments`` column."""
        if self.content is not None:
            raise InvalidRequestError(
                "store",
                "an attachment without a store has no reference until it is enqueued",
                "Pass the attachment to enqueue(), or create it with store",
            )
        row: dict[str, Any] = {
            "filename": self.filename,
            "content_type": self.content_type,
            "storage_ref": self.storage_ref,
        }
        if self.owned:
            row["owned"] = True
        if self.content_id is not None:
            row["content_id"] = self.content_id
        return row


def _clean_filename(value: object) -> str:
    if not is_string_like(value):
        raise InvalidRequestError(
            "filename", f"expected a string, got {type(value).__name__}", "Pass a file name, such as 'invoice.pdf'"
        )
    return validation.clean_filename(convert_to_string(value))


def _validate_field(name: str, check: Any, value: object, advice: str) -> Any:
    try:
        return check(value)
    except ValueError as problem:
        raise InvalidRequestError(name, str(problem), advice) from None
