"""Provider URLs: read strictly, and shown without their secrets.

A typing error must stop the start-up with words that help, and the words must never hold what was typed as a password.
"""

from __future__ import annotations

import difflib
import os
import re
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from secrets import token_hex
from typing import Final
from urllib.parse import SplitResult, parse_qsl, unquote, urlsplit

from outbox_mail.config.environment import as_meant
from outbox_mail.config.files import content_of, text_of
from outbox_mail.errors import ConfigurationError

_SCHEME: Final = re.compile(r"([A-Za-z][A-Za-z0-9+.-]*):")
_SECRET_NAME: Final = re.compile(r"key|token|secret|pass|(?<!^o)auth|sig|cred", re.IGNORECASE)
"""Names of options whose values are not shown. ``oauth`` names a service."""
_FLAGS: Final = {"true": True, "yes": True, "1": True, "false": False, "no": False, "0": False}
_ENCODE: Final = "Percent-encode special characters in user name and password (@ is %40, / is %2F, # is %23)"


def scheme_of(url: str) -> str:
    """The scheme in lower case. Raises ``ConfigurationError`` when there is none."""
    if not (found := _SCHEME.match(url)):
        raise ConfigurationError("provider URL: it must begin with a scheme, such as smtp:// or console:")
    return found.group(1).lower()


def split(url: str) -> SplitResult:
    """The parts of ``url``. Raises ``ConfigurationError``, which does not show them, when it has no legal form."""
    if re.search(r"[\x00-\x20\x7f]", url):
        raise ConfigurationError(f"provider URL: it has a space or control character. {_ENCODE}")
    try:
        parts = urlsplit(url)
    except ValueError:
        raise ConfigurationError(f"provider URL: it can't be read as a URL. {_ENCODE}") from None
    if "#" in url:
        raise ConfigurationError(f"provider URL: # has no meaning in it. {_ENCODE}")
    return parts


def redact_url(url: str) -> str:
    """``url`` fit for a log: no user name or password (a token may stand for either), no value that may be a key."""
    scheme, found, rest = url.partition(":")
    if not found:
        return "***"
    head, question, query = rest.partition("?")
    # The last @: an unescaped one in a password must not split it. An @ in the query may belong to the password too.
    if "@" in query:
        return f"{scheme}:***"
    if "@" in head:
        head = f"{'//' if head.startswith('//') else ''}***@{head.rpartition('@')[2]}"
    pairs = (pair.partition("=") for pair in query.split("&")) if question else ()
    # %40: the @ behind a proxy's password.
    shown = "&".join(
        f"{name}={'***' if _SECRET_NAME.search(name) or '%40' in value else value}" for name, _, value in pairs
    )
    return f"{scheme}:{head}{question}{shown}"


def credentials_of(url: SplitResult) -> tuple[str | None, str | None]:
    """User name and password, percent-decoded; both or neither."""
    if url.username is None:
        return None, None
    if not url.username or not url.password:
        raise ConfigurationError(f"provider URL: give both a user name and a password before the @, or none. {_ENCODE}")
    username, password = unquote(url.username), unquote(url.password)
    if "\0" in username + password:
        raise ConfigurationError("provider URL: user name and password can't hold NUL")
    return username, password


def host_and_port_of(url: SplitResult, default_port: int) -> tuple[str, int]:
    """The host, and the port if it is given. Raises ``ConfigurationError`` when either is malformed."""
    try:
        port = url.port
    except ValueError:
        port = 0
    if port is not None and not 1 <= port <= 65535:
        raise ConfigurationError(f"provider URL: the port must be a number from 1 to 65535. {_ENCODE}")
    if not url.hostname or not re.fullmatch(r"[\w.:%-]+", url.hostname):
        raise ConfigurationError(f"provider URL: the host is missing or malformed: {url.scheme}://host:port. {_ENCODE}")
    return url.hostname, port or default_port


def lone_user_of(url: SplitResult) -> str:
    """The user name where it stands alone, percent-decoded. Raises ``ConfigurationError`` where it does not."""
    username = unquote(url.username or "")
    if not username or url.password is not None or not username.isprintable():
        raise ConfigurationError(
            f"provider URL: with oauth the mailbox's address alone stands before the @: shop%40example.com@host. "
            f"{_ENCODE}"
        )
    return username


def refuse_path(url: SplitResult) -> None:
    """Raise ``ConfigurationError`` when there is a path."""
    if url.path not in {"", "/"}:
        raise ConfigurationError(f"provider URL: {url.scheme}:// takes no path after host and port. {_ENCODE}")


def refuse_user(url: SplitResult) -> None:
    """Raise ``ConfigurationError`` when there is a user name or password."""
    if "@" in url.netloc:
        raise ConfigurationError(f"provider URL: {url.scheme}: takes no user name and password")


def refuse_host(url: SplitResult) -> None:
    """Raise ``ConfigurationError`` when there is a host."""
    if url.netloc:
        raise ConfigurationError(f"provider URL: {url.scheme}: takes nothing after //. Write {url.scheme}:")


@dataclass(frozen=True, slots=True)
class Secret:
    """A secret, or the file that holds it, which is read each time: a new one counts without a restart."""

    option: str
    text: str = field(default="", repr=False)
    path: Path | None = field(default=None, repr=False)

    def read(self) -> str:
        """Raises ``ConfigurationError``, which does not show the path, when there is nothing to read."""
        try:
            text = text_of(content_of(self.path)).strip() if self.path else self.text
        except (OSError, ValueError) as error:
            raise ConfigurationError(
                f"provider URL: the file of {self.option}_file can't be read ({type(error).__name__})"
            ) from None
        if not text:
            raise ConfigurationError(f"provider URL: the file of {self.option}_file is empty")
        return text

    def replace(self, text: str) -> bool:
        """Write ``text`` into the file, whole or not at all. Returns False without a file, or the right to do so."""
        if self.path is None:
            return False
        path = self.path.resolve()
        new = path.with_name(f"{path.name}.{token_hex(8)}")
        try:
            owner = path.stat()
            new.touch(0o600)
            new.write_text(text, "utf-8")
            # Others may read it, too.
            os.chown(new, owner.st_uid, owner.st_gid)
            new.chmod(owner.st_mode & 0o777)
            new.replace(path)
        except OSError:
            with suppress(OSError):
                new.unlink()
            return False
        return True


class Query:
    """A URL's options. Each that a provider knows is taken by name; ``refuse_the_rest`` refuses what is left."""

    def __init__(self, url: SplitResult) -> None:
        try:
            pairs = parse_qsl(url.query, keep_blank_values=True, strict_parsing=bool(url.query), max_num_fields=50)
        except ValueError:
            raise ConfigurationError("provider URL: options are written ?name=value&name=value") from None
        self._given = dict(pairs)
        self._as_typed = dict(parse_qsl(url.query.replace("+", "%2B"), keep_blank_values=True))
        if len(self._given) != len(pairs):
            raise ConfigurationError("provider URL: an option is given twice")
        self._known: list[str] = []

    def text(self, name: str, *, pattern: str | None = None) -> str | None:
        """The option's text, or None when it is not given."""
        self._known.append(name)
        value = self._given.pop(name, None)
        if value is not None and (not value or "\0" in value or (pattern and not re.fullmatch(pattern, value))):
            raise ConfigurationError(f"provider URL: the value of {name} is empty or malformed")
        return value

    def choice(self, name: str, allowed: Sequence[str], default: str) -> str:
        """One of ``allowed``."""
        value = self.text(name)
        if value is not None and value.lower() not in allowed:
            raise ConfigurationError(f"provider URL: {name} must be one of {', '.join(allowed)}")
        return default if value is None else value.lower()

    def flag(self, name: str, *, default: bool) -> bool:
        """True or false."""
        value = self.text(name)
        if value is not None and value.lower() not in _FLAGS:
            raise ConfigurationError(f"provider URL: {name} must be true or false")
        return default if value is None else _FLAGS[value.lower()]

    def number(self, name: str, default: float, *, lowest: float, highest: float) -> float:
        """A number within bounds."""
        value = self.text(name)
        if value is None:
            return default
        try:
            number = float(value)
        except ValueError:
            number = float("nan")
        if not lowest <= number <= highest:
            raise ConfigurationError(f"provider URL: {name} must be a number from {lowest:g} to {highest:g}")
        return number

    def secret(self, name: str) -> Secret | None:
        """What stands in the URL, in the file of ``<name>_file``, or in the environment under ``<name>_variable``.

        A + in it is a plus, since secrets are pasted. Nothing of the three is shown: a secret may have been written in
        the place of its file or variable.
        """
        typed = self._as_typed.get(name, "")
        given = {form: text for form in ("", "_file", "_variable") if (text := self.text(name + form)) is not None}
        if len(given) > 1:
            raise ConfigurationError(f"provider URL: give {name}, {name}_file or {name}_variable, and one of them only")
        for form, text in given.items():
            if form == "_variable" and not os.environ.get(text):
                raise ConfigurationError(f"provider URL: the variable that {name}_variable names is not set")
            if form == "_file":
                return Secret(name, path=Path(text))
            return Secret(name, as_meant(os.environ[text]) if form else typed)
        return None

    def has_any(self, names: Collection[str]) -> bool:
        """Whether one of ``names`` is given, alone or with ``_file`` or ``_variable`` behind it."""
        return any(name.removesuffix("_file").removesuffix("_variable") in names for name in self._given)

    def refuse_the_rest(self) -> None:
        """Raise ``ConfigurationError`` for the first option that nobody asked for, with those there are."""
        for name in self._given:
            close = difflib.get_close_matches(name, self._known, n=1)
            # Shown only when near to a known name: else it may be the tail of a password with an unescaped "?".
            what = f"{name!r} is no option. Did you mean {close[0]}?" if close else "an option is unknown."
            known = f"Options are: {', '.join(self._known)}" if self._known else "It takes no options"
            raise ConfigurationError(f"provider URL: {what} {known}")
