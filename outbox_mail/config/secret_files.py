"""Read secrets mounted by Docker or Kubernetes: ``NAME_FILE`` points to a file with the value of ``NAME``."""

import logging
import os
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from secrets import token_hex
from typing import Final, Self

from outbox_mail.config.environment import clean_environment_value
from outbox_mail.config.files import decode_text, describe_read_error, read_file
from outbox_mail.errors import ConfigurationError

SUFFIX: Final = "_FILE"

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Secret:
    """A secret given inline or in a file. The file is read on each use, so rotation needs no restart."""

    option: str
    text: str = field(default="", repr=False)
    path: Path | None = field(default=None, repr=False)
    location: str = "provider URL: "
    """The text that comes before an error message, to say where the secret is configured."""

    def read(self) -> str:
        """Return the value of the secret.

        Raises ``ConfigurationError`` if its file is unreadable or empty. The error omits the path, in case the
        secret itself was entered as the path.
        """
        try:
            text = decode_text(read_file(self.path)).strip() if self.path else self.text
        except (OSError, ValueError) as error:
            raise ConfigurationError(
                f"{self.location}the file named by {self.option}_file can't be read ({describe_read_error(error)}). "
                "Check that it exists and is a UTF-8 text file that this process may read"
            ) from None
        if not text:
            raise ConfigurationError(
                f"{self.location}the file named by {self.option}_file is empty. Write the secret to that file"
            )
        return text

    def replace(self, text: str) -> bool:
        """Atomically replace the contents of the secret's file and return True.

        Return False if the secret is not stored in a file or the write fails.
        """
        if self.path is None:
            return False
        path = self.path.resolve()
        new = path.with_name(f"{path.name}.{token_hex(8)}")
        try:
            owner = path.stat()
            new.touch(0o600)
            new.write_text(text, "utf-8")
            # Preserve the owner and mode, because other users may need to read the file.
            if sys.platform != "win32":
                os.chown(new, owner.st_uid, owner.st_gid)
            new.chmod(owner.st_mode & 0o777)
            new.replace(path)
        except OSError:
            with suppress(OSError):
                new.unlink()
            return False
        return True


class FileSecret(str):
    """The value that a ``*_FILE`` variable's file held at startup, which can be reloaded after a rotation.

    It is a string so that it passes unchanged through code that only hands it on, such as psycopg's pool.
    """

    __slots__ = ("_parse", "_path", "_variable", "latest")

    def __new__(cls, text: str, *_: object) -> Self:
        """Create the string."""
        return super().__new__(cls, text)

    def __init__(self, text: str, variable: str, path: Path, parse: Callable[[str], str] = str) -> None:
        self._variable, self._path, self._parse = variable, path, parse
        self.latest = text
        """The last usable value that the file held."""

    def with_parser(self, parse: Callable[[str], str]) -> FileSecret:
        """Return a copy whose values pass through ``parse``, which raises ``ValueError`` to reject a value."""
        return FileSecret(parse(self.latest), self._variable, self._path, parse)

    def reload(self) -> None:
        """Read the file into ``latest``. If it is unreadable or invalid, log a warning and keep the previous value."""
        try:
            text = self._parse(_read_secret_file(self._path))
        except (OSError, ValueError) as error:
            _log.warning("secret_file_unusable", extra={"variable": self._variable, "error": type(error).__name__})
            return
        if text != self.latest:
            self.latest = text
            _log.info("secret_file_reloaded", extra={"variable": self._variable})


def get_latest_secret(secret: str) -> str:
    """Return the secret as it was last read from its file, if it has one."""
    return secret.latest if isinstance(secret, FileSecret) else secret


def reload_secret(secret: str) -> str:
    """Read a secret again after a server has refused it, and return it. A secret without a file stays the same."""
    if isinstance(secret, FileSecret):
        secret.reload()
    return get_latest_secret(secret)


def read_secret(environment: Mapping[str, str], name: str) -> str:
    """Return a secret from an environment variable, or from the file named by the matching ``*_FILE`` variable.

    Returns an empty string if neither variable is set. Raises ``ConfigurationError`` if they provide different
    secrets, if the file is empty, or if the file is the only source and cannot be read.
    """
    value, file = (clean_environment_value(environment.get(variable, "")) for variable in (name, name + SUFFIX))
    if not file:
        return value
    if value == file:
        # docker-compose.yml cannot unset its default URL when a file is configured, so it repeats the path.
        value = ""
    try:
        secret = _read_secret_file(Path(file))
    except (OSError, ValueError) as error:
        if value:
            return value
        problem = (
            "does not exist"
            if isinstance(error, FileNotFoundError)
            else f"can't be read ({describe_read_error(error)})"
        )
        raise ConfigurationError(
            f"{name}{SUFFIX}: {_describe_path(file)} {problem}. Specify a UTF-8 file that this process can read"
        ) from None
    if value and value != secret:
        raise ConfigurationError(f"{name} and {name}{SUFFIX} are both set, with different values. Unset one of them")
    if not secret.strip():
        raise ConfigurationError(f"{name}{SUFFIX}: {_describe_path(file)} is empty. Write the secret into it")
    if secret != secret.strip():
        _log.warning("secret_has_surrounding_whitespace", extra={"variable": name + SUFFIX})
    return FileSecret(secret, name + SUFFIX, Path(file))


def _read_secret_file(path: Path) -> str:
    return clean_environment_value(decode_text(read_file(path)).replace("\r\n", "\n"))


def _describe_path(file: str) -> str:
    folder = Path(file).parent
    # A base64 key may start with a slash, and a password looks like a relative path.
    with suppress(OSError):
        if folder.name and folder.is_dir():
            return file
    return "the file"
