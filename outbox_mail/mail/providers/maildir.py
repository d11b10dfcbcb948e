"""A provider that writes emails to a Maildir, for development, staging or pickup by other programs."""

import contextlib
import errno
import os
import secrets
import sys
from pathlib import Path
from urllib.parse import unquote

from outbox_mail.config.platforms import url_path_to_file_path
from outbox_mail.errors import ConfigurationError, ErrorClass, ProviderError
from outbox_mail.mail.providers.base import ComposedEmail, Deadline, ProviderCapabilities, SendResult
from outbox_mail.mail.providers.url import UrlOptions, reject_credentials, split
from outbox_mail.outbox.deliver.pre_send_errors import translate_pre_send_errors

_TRANSIENT_ERRNOS = frozenset(
    {errno.ENOSPC, errno.EDQUOT, errno.EIO, errno.EAGAIN, errno.EINTR, errno.EMFILE, errno.ENFILE}
)


class MaildirProvider:
    """A provider that writes each email atomically to ``new/<row id>`` in a Maildir.

    Resending an email overwrites its file. The files list all recipients, including Bcc recipients, in
    ``Delivered-To`` headers, so keep the folder private.
    """

    name = "folder"
    capabilities = ProviderCapabilities()

    def __init__(self, folder: Path) -> None:
        """Create the Maildir if needed. Raises ``ConfigurationError`` if that fails."""
        self._folder = folder
        try:
            for part in ("tmp", "new", "cur"):
                (folder / part).mkdir(parents=True, exist_ok=True, mode=0o700)
        except OSError as error:
            raise ConfigurationError(
                f"provider URL: cannot create the Maildir {folder} ({error.strerror}). Use a writable path"
            ) from None

    @classmethod
    def from_url(cls, url: str) -> MaildirProvider:
        """Create the provider from ``folder:///absolute/path`` or ``folder:relative/path``."""
        parts = split(url)
        reject_credentials(parts)
        UrlOptions(parts).reject_unknown()
        if parts.netloc not in {"", "."}:
            raise ConfigurationError(
                "provider URL: a folder URL cannot have a host. Use folder:///absolute/path or folder:relative/path"
            )
        path = unquote(parts.path)
        if parts.netloc == ".":
            path = f".{path}"
        if not path or "\0" in path:
            raise ConfigurationError(
                "provider URL: the folder provider needs a path, such as folder:///var/mail/outbox"
            )
        return cls(Path(url_path_to_file_path(path)))

    def send(self, mail: ComposedEmail, deadline: Deadline) -> SendResult:
        """Write the email to the Maildir and return a result in which every recipient is accepted.

        Raises ``ProviderError`` if the write fails. The deadline is checked only before writing, because a disk
        write cannot be interrupted.
        """
        deadline.check_remaining("before the email was written")
        with translate_pre_send_errors():
            content = _build_envelope_headers(mail) + mail.data
        temporary = self._folder / "tmp" / f"{mail.id}.{os.getpid()}.{secrets.token_hex(4)}"
        try:
            try:
                _write_and_sync_file(temporary, content)
                temporary.replace(self._folder / "new" / str(mail.id))
                if sys.platform != "win32":  # Windows cannot open a folder.
                    _sync_folder(self._folder / "new")
            except BaseException:
                with contextlib.suppress(OSError):
                    temporary.unlink(missing_ok=True)
                raise
        except OSError as error:
            raise ProviderError(
                "folder_failed",
                f"the email could not be written to {self._folder} ({error.strerror}). Check the path and its "
                "permissions",
                error_class=ErrorClass.TRANSIENT if error.errno in _TRANSIENT_ERRNOS else ErrorClass.OPERATOR,
            ) from None
        return SendResult.all_accepted(mail.recipients, provider_message_id=str(mail.id))

    def close(self) -> None:
        """Do nothing; this provider holds no resources."""


def _build_envelope_headers(mail: ComposedEmail) -> bytes:
    lines = [f"Return-Path: <{mail.envelope_sender}>", *(f"Delivered-To: {address}" for address in mail.recipients)]
    return "".join(f"{line.translate(_NEWLINES_TO_SPACES)}\r\n" for line in lines).encode()


_NEWLINES_TO_SPACES = {ord("\r"): " ", ord("\n"): " "}


def _write_and_sync_file(path: Path, content: bytes) -> None:
    with path.open("xb") as file:
        file.write(content)
        file.flush()
        os.fsync(file.fileno())


def _sync_folder(folder: Path) -> None:
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
