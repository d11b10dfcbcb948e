"""``OUTBOX_MAIL_*`` variables that are no settings: a misspelt one must not go unread in silence."""

from __future__ import annotations

import difflib
import logging
import re
from collections.abc import Collection, Iterable, Mapping
from functools import cache
from pathlib import Path
from typing import Any, Final

from outbox_mail.config.files import content_of, text_of
from outbox_mail.errors import ConfigurationError

PREFIX: Final = "OUTBOX_MAIL_"

_READ_ELSEWHERE: Final = re.compile(r"SCHEMA|POSTGRES_BIN|REDIS_BIN|TRACEBACK|LIVE_\w+")
# Each Service puts these into every pod: outbox-mail-relay makes OUTBOX_MAIL_RELAY_SERVICE_HOST.
_OF_KUBERNETES: Final = re.compile(
    r"(\w+_)?(SERVICE_HOST|SERVICE_PORT(_\w+)?|PORT_\d+_(TCP|UDP|SCTP)(_(PROTO|PORT|ADDR))?)"
)
_ADDRESS_OF_KUBERNETES: Final = re.compile(r"(tcp|udp|sctp)://")
# A providers' file may name these, and not every process is told of the file.
_URL_FOR_A_FILE: Final = re.compile(r"PROVIDER_(\w+_URL|URL(_\w+|\d+))(_FILE)?")
_LIKE_THOSE: Final = frozenset({"PROVIDERS", "PROVIDER_URL"})

_ALIKE: Final = 0.8
_SLIP: Final = 0.9
"""Whoever sets DATABASE_URL means something else by DATABASE_USER; only a slip of the fingers is closer than that."""

_log = logging.getLogger(__name__)


def check_names(
    environment: Mapping[str, str], settings: Collection[str], given: Mapping[str, Any], *, others: Iterable[str] = ()
) -> None:
    """Look for names that nothing reads, in ``environment`` and in what a program has ``given`` itself.

    ``others`` may stand in the environment, too: they name the files of secrets.

    Raises ``ConfigurationError`` for those that resemble one of ``settings`` or ``others``, and warns once of the rest.
    Shows no value.
    """
    known = {name.upper() for name in settings}
    typed = {name: name[len(PREFIX) :].upper() for name in environment if name.upper().startswith(PREFIX)}
    of_files = {name.upper() for name in others}
    read = known | of_files
    unread = [name for name, short in typed.items() if short not in read and not _is_known(short, environment[name])]
    # With an underscore they are pydantic-settings' own: _env_file.
    wrong = [name for name in given if name not in settings and not name.startswith("_")]
    if not unread and not wrong:
        return
    chosen = {name.upper(): value for name, value in given.items() if name in settings}
    is_set = {short: environment[name] for name, short in typed.items() if short in known} | chosen
    if file := is_set.get("PROVIDERS"):
        named = _words(Path(as_meant(str(file))))
        unread = [name for name in unread if name.removesuffix("_FILE") not in named]
    # What a program has given holds, however the environment spells it. A file and provider_url exclude each other.
    sought = known - chosen.keys() - ({"PROVIDER_URL"} if file else set())
    meant = {name: _meant_file(typed[name], of_files) or _meant(typed[name], sought, is_set) for name in unread}
    meant |= {name: _meant(name.upper(), sought, is_set) for name in wrong}
    if misspelt := {name: close for name, close in meant.items() if close}:
        raise ConfigurationError(_refusal(misspelt))
    if meant:
        _warn(", ".join(sorted(meant)))


def as_meant(value: str) -> str:
    """A variable's value without what was only around it where it was written.

    That is a line end, which ``echo`` leaves in a Kubernetes secret and Windows in a file, and the quotes that
    ``docker run --env-file`` takes for a part of the value.
    """
    value = value.rstrip("\r\n")
    quote = value[:1]
    in_quotes = len(value) > 1 and quote in "\"'" and value.endswith(quote) and value.count(quote) == 2
    return value[1:-1] if in_quotes else value


def is_address_of_kubernetes(value: object) -> bool:
    """Whether Kubernetes wrote it, into a variable that has the name of a port's setting by chance."""
    return isinstance(value, str) and _ADDRESS_OF_KUBERNETES.match(value) is not None


def _is_known(short: str, value: str) -> bool:
    return bool(
        _READ_ELSEWHERE.fullmatch(short)
        or _OF_KUBERNETES.fullmatch(short)
        or (re.fullmatch(r"(\w+_)?PORT", short) and is_address_of_kubernetes(value))
    )


def _words(file: Path) -> set[str]:
    try:
        return set(re.findall(r"\w+", text_of(content_of(file))))
    except (OSError, ValueError):
        # Whoever needs the file says so.
        return set()


def _meant_file(short: str, files: Collection[str]) -> list[str]:
    close = difflib.get_close_matches(short, files, cutoff=_SLIP)
    # PROVIDER_URL_FIRE may be a provider's, and PROVIDER_URL_FIEL is none.
    return [name for name in close if not _URL_FOR_A_FILE.fullmatch(short) or sorted(name) == sorted(short)]


def _meant(short: str, sought: Collection[str], is_set: Collection[str]) -> list[str]:
    if _URL_FOR_A_FILE.fullmatch(short):
        return []
    likely = [name for name in sought if name not in is_set and name not in _LIKE_THOSE]
    return difflib.get_close_matches(short, likely, cutoff=_ALIKE) or difflib.get_close_matches(
        short, sought, cutoff=_SLIP
    )


def _refusal(misspelt: Mapping[str, Iterable[str]]) -> str:
    told = []
    for name, close in sorted(misspelt.items()):
        full = [PREFIX + one if name.upper().startswith(PREFIX) else one.lower() for one in close]
        told.append(f"{name}: there is no such setting. Did you mean {' or '.join(full)}?")
    return f"{' '.join(told)} Write it so, or begin the names of your own variables with something else."


@cache
def _warn(names: str) -> None:
    _log.warning("There is no such setting, and nothing reads it: %s", names)
