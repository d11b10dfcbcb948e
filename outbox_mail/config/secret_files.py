"""Secrets in files, as Docker and Kubernetes mount them: ``NAME_FILE`` names the file that has what ``NAME`` would."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from outbox_mail.config.environment import as_meant
from outbox_mail.config.files import content_of, text_of
from outbox_mail.errors import ConfigurationError

SUFFIX: Final = "_FILE"


def secret_of(environment: Mapping[str, str], name: str) -> str:
    """The secret of the variable ``name``, or of the file that ``name_FILE`` names; empty when neither is set.

    Both may be set where they agree: images often have a script that reads such a file into the variable, and this
    program may have no right to.

    Raises ``ConfigurationError`` when they don't, or when the file has nothing to read. It shows the file's name only
    if its folder is there: the secret itself may have been written in the place of the name.
    """
    value, file = (as_meant(environment.get(variable, "")) for variable in (name, name + SUFFIX))
    if not file:
        return value
    try:
        secret = as_meant(text_of(content_of(Path(file))).replace("\r\n", "\n"))
    except (OSError, ValueError) as error:
        if value:
            return value
        problem = "is not there" if isinstance(error, FileNotFoundError) else f"can't be read ({type(error).__name__})"
        raise ConfigurationError(
            f"{name}{SUFFIX}: {_shown(file)} {problem}. Name one that this program may read"
        ) from None
    if value and value != secret:
        raise ConfigurationError(f"{name} and {name}{SUFFIX} are both set, and differ. Take one of them out")
    if not secret.strip():
        raise ConfigurationError(f"{name}{SUFFIX}: {_shown(file)} is empty. Write the secret into it")
    return secret


def _shown(file: str) -> str:
    folder = Path(file).parent
    # A key in Base64 may begin with a slash, and a password is a name in the current folder.
    with suppress(OSError):
        if folder.name and folder.is_dir():
            return file
    return "its file"
