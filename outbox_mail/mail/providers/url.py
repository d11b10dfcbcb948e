"""Parses and validates provider URLs, and redacts their credentials for logs and error messages."""

import difflib
import os
import re
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Annotated, Any, Final
from urllib.parse import SplitResult, parse_qsl, unquote, urlsplit

from outbox_mail.config.environment import clean_environment_value
from outbox_mail.config.secret_files import Secret
from outbox_mail.errors import ConfigurationError
lazy from outbox_mail.config.validation import build_choice_validator, build_range_validator, validate_config

_SCHEME: Final = re.compile(r"([A-Za-z][A-Za-z0-9+.-]*):")
_SECRET_NAME: Final = re.compile(r"key|token|secret|pass|(?<!^o)auth|sig|cred", re.IGNORECASE)
"""Matches the names of URL options whose values are secret and must be redacted.

It does not match ``oauth``, whose value is only a service name such as ``google``.
"""
_FLAGS: Final = {"true": True, "false": False, "yes": True, "no": False, "1": True, "0": False}
_ENCODING_HINT: Final = "Percent-encode special characters in user name and password (@ is %40, / is %2F, # is %23)"


def parse_scheme(url: str) -> str:
    """Return the URL's scheme in lowercase. Raises ``ConfigurationError`` if the scheme is missing."""
    if not (found := _SCHEME.match(url)):
        raise ConfigurationError("provider URL: must begin with a scheme, such as smtp:// or console:")
    return found.group(1).lower()


def split(url: str) -> SplitResult:
    """Split a provider URL into its components.

    Raises ``ConfigurationError`` if the URL is malformed. The error omits the URL, which may contain a password.
    """
    if re.search(r"[\x00-\x20\x7f]", url):
        raise ConfigurationError(f"provider URL: must not contain a space or control character. {_ENCODING_HINT}")
    try:
        parts = urlsplit(url)
    except ValueError:
        raise ConfigurationError(f"provider URL: not a valid URL. {_ENCODING_HINT}") from None
    if "#" in url:
        raise ConfigurationError(f"provider URL: must not contain #. {_ENCODING_HINT}")
    return parts


def redact_url(url: str) -> str:
    """Return the URL with its user name, password and secret options masked, so that it is safe to log."""
    scheme, found, rest = url.partition(":")
    if not found:
        return "***"
    head, question, query = rest.partition("?")
    # Split at the last @, since a password may contain an unescaped one. An @ in the query may also end a password.
    if "@" in query:
        return f"{scheme}:***"
    if "@" in head:
        head = f"{'//' if head.startswith('//') else ''}***@{head.rpartition('@')[2]}"
    pairs = (pair.partition("=") for pair in query.split("&")) if question else ()
    # %40 is the encoded @ that follows a proxy password.
    redacted = "&".join(
        f"{name}={'***' if _SECRET_NAME.search(name) or '%40' in value else value}" for name, _, value in pairs
    )
    return f"{scheme}:{head}{question}{redacted}"


def parse_credentials(url: SplitResult) -> tuple[str | None, str | None]:
    """Return the URL's percent-decoded user name and password.

    Raises ``ConfigurationError`` if the URL has a user name without a password, or vice versa.
    """
    if url.username is None:
        return None, None
    if not url.username or not url.password:
        raise ConfigurationError(
            "provider URL: the credentials are incomplete. Give both a user name and a password before the @, or "
            f"neither. {_ENCODING_HINT}"
        )
    username, password = unquote(url.username), unquote(url.password)
    if "\0" in username + password:
        raise ConfigurationError("provider URL: the user name and password must not contain NUL characters (%00)")
    return username, password


def parse_host_and_port(url: SplitResult, default_port: int) -> tuple[str, int]:
    """Return the host and port. Raises ``ConfigurationError`` if either is malformed."""
    try:
        port = url.port
    except ValueError:
        port = 0
    if port is not None and not 1 <= port <= 65535:
        raise ConfigurationError(f"provider URL: the port must be a number from 1 to 65535. {_ENCODING_HINT}")
    if not url.hostname or not re.fullmatch(r"[\w.:%-]+", url.hostname):
        raise ConfigurationError(
            f"provider URL: the host is missing or malformed. Use the form {url.scheme}://host:port. {_ENCODING_HINT}"
        )
    return url.hostname, port or default_port


def parse_oauth_username(url: SplitResult) -> str:
    """Return the percent-decoded user name of an SMTP URL that uses OAuth.

    Raises ``ConfigurationError`` if the user name is missing or invalid, or if the URL also contains a password.
    """
    username = unquote(url.username or "")
    if not username or url.password is not None or not username.isprintable():
        raise ConfigurationError(
            "provider URL: OAuth requires the mailbox address as the user name, with no password, as in "
            f"shop%40example.com@host. {_ENCODING_HINT}"
        )
    return username


def reject_path(url: SplitResult) -> None:
    """Raise ``ConfigurationError`` if the provider URL contains a path."""
    if url.path not in {"", "/"}:
        raise ConfigurationError(f"provider URL: the {url.scheme} provider takes no path in its URL. {_ENCODING_HINT}")


def reject_credentials(url: SplitResult) -> None:
    """Raise ``ConfigurationError`` if the provider URL contains a user name or password."""
    if "@" in url.netloc:
        raise ConfigurationError(
            f"provider URL: the {url.scheme} provider takes no user name or password. Remove them from the URL"
        )


def reject_host(url: SplitResult) -> None:
    """Raise ``ConfigurationError`` if the provider URL contains a host."""
    if url.netloc:
        raise ConfigurationError(
            f"provider URL: the {url.scheme} provider takes no host. Set the URL to '{url.scheme}:'"
        )


class UrlOptions:
    """Reads and validates the options in the query string of a provider URL.

    A provider reads the options that it supports, and then calls ``reject_unknown()``. The pydantic validators are
    imported lazily, so that ``MemoryProvider`` works without pydantic installed.
    """

    def __init__(self, url: SplitResult) -> None:
        try:
            pairs = parse_qsl(url.query, keep_blank_values=True, strict_parsing=bool(url.query), max_num_fields=50)
        except ValueError:
            raise ConfigurationError("provider URL: options must have the form ?name=value&name=value") from None
        self._unread = dict(pairs)
        self._raw_values = dict(parse_qsl(url.query.replace("+", "%2B"), keep_blank_values=True))
        if len(self._unread) != len(pairs):
            raise ConfigurationError("provider URL: an option is given twice in the query string. Remove the duplicate")
        self._known: list[str] = []

    def text(self, name: str, *, pattern: str | None = None) -> str | None:
        """Return the option as a string, or None if it is absent."""
        self._known.append(name)
        value = self._unread.pop(name, None)
        if value is not None and (not value or "\0" in value or (pattern and not re.fullmatch(pattern, value))):
            raise ConfigurationError(
                f"provider URL: the value of the option {name} is empty or malformed. Check it for spaces and other "
                "stray characters"
            )
        return value

    def address(self, name: str) -> str | None:
        """Return an option that holds an email address, in which ``+`` is not decoded as a space, or None."""
        return None if self.text(name) is None else self._raw_values[name]

    def choice(self, name: str, allowed: Sequence[str], default: str) -> str:
        """Return the value of an option that must be one of the ``allowed`` values, or ``default`` if it is absent."""
        if (value := self.text(name)) is None:
            return default

        schema: Any = Annotated[str, build_choice_validator(allowed)]
        return str(validate_config(schema, value.lower(), f"provider URL: {name}"))

    def flag(self, name: str, *, default: bool) -> bool:
        """Return the value of a boolean option, or ``default`` if it is absent."""
        return _FLAGS.get(self.choice(name, list(_FLAGS), ""), default)

    def number(self, name: str, default: float, *, lowest: float, highest: float) -> float:
        """Return the value of a numeric option, or ``default`` if it is absent.

        Raises ``ConfigurationError`` unless the value is between ``lowest`` and ``highest``.
        """
        if (value := self.text(name)) is None:
            return default

        schema: Any = Annotated[float, build_range_validator(lowest, highest)]
        return float(validate_config(schema, value, f"provider URL: {name}"))

    def secret(self, name: str) -> Secret | None:
        """Return the secret from the option ``<name>``, ``<name>_file`` or ``<name>_variable``, or None if unset.

        A ``+`` in the secret is not decoded as a space, because secrets are usually pasted without URL encoding.
        """
        value, path, variable = self.text(name), self.text(f"{name}_file"), self.text(f"{name}_variable")
        if sum(option is not None for option in (value, path, variable)) > 1:
            raise ConfigurationError(f"provider URL: set only one of {name}, {name}_file and {name}_variable")
        if path:
            return Secret(name, path=Path(path))
        if variable:
            if not os.environ.get(variable):
                raise ConfigurationError(
                    f"provider URL: the environment variable named by {name}_variable is not set. Set that variable "
                    "to the secret"
                )
            return Secret(name, clean_environment_value(os.environ[variable]))
        return Secret(name, self._raw_values[name]) if value else None

    def has_any_option(self, names: Collection[str]) -> bool:
        """Return whether the URL has any of the named options that have not been read yet.

        An option also counts if it has a ``_file`` or ``_variable`` suffix.
        """
        return any(name.removesuffix("_file").removesuffix("_variable") in names for name in self._unread)

    def reject_unknown(self) -> None:
        """Raise ``ConfigurationError`` for the first unknown option, listing the valid ones."""
        for name in self._unread:
            suggestions = difflib.get_close_matches(name, self._known, n=1)
            # Show the name only if it resembles a known one: it could be the end of a password with an unescaped "?".
            problem = f"unknown option {name!r}. Did you mean {suggestions[0]}?" if suggestions else "unknown option."
            known = f"Options are: {', '.join(self._known)}" if self._known else "This provider takes no options"
            raise ConfigurationError(f"provider URL: {problem} {known}")
