"""From what the file says of a destination to the destination itself. A kind's module is loaded when it is needed."""

from __future__ import annotations

import re
from collections.abc import Mapping
from importlib import import_module
from importlib.metadata import entry_points
from typing import Any, Final, cast
from urllib.parse import urlsplit

from outbox_mail.config.toml_table import TomlKeys, within
from outbox_mail.errors import ConfigurationError
from outbox_mail.events.destinations.base import Destination
from outbox_mail.events.destinations.module_loader import load_module
from outbox_mail.events.destinations.upcasting import InNewestVersion
from outbox_mail.text import did_you_mean

ENTRY_POINTS: Final = "outbox_mail.destinations"
"""The entry-point group in which other packages offer kinds: the URL's scheme → a class with ``from_table``."""

_PYTHON: Final = "python"
_UPCASTS: Final = "upcasts"
_OWN: Final = {
    "https": "outbox_mail.events.destinations.http:HttpDestination",
    "http": "outbox_mail.events.destinations.http:HttpDestination",
    "amqp": "outbox_mail.events.destinations.amqp:RabbitDestination",
    "amqps": "outbox_mail.events.destinations.amqp:RabbitDestination",
    "redis": "outbox_mail.events.destinations.redis_streams:StreamDestination",
    "rediss": "outbox_mail.events.destinations.redis_streams:StreamDestination",
    _PYTHON: "outbox_mail.events.destinations.python:PythonDestination",
}


def destination_of(name: str, table: Mapping[str, Any], environment: Mapping[str, str]) -> Destination:
    """Make the destination that ``table`` describes; nothing is connected yet.

    The scheme of its ``url`` says which kind it is, or the key ``python``. A ``url`` of the form ``env:NAME`` is read
    from the environment before the kind sees it. ``upcasts`` names a module with steps that ``upcast`` has marked;
    events take them before they leave. Raises ``ConfigurationError`` that names the key at fault.
    """
    if len({"url", _PYTHON} & table.keys()) != 1:
        raise ConfigurationError("give either url, or python for a function that the workers call")
    if _PYTHON in table:
        return _made(_PYTHON, name, table, environment)
    url = TomlKeys(table, environment).text("url")
    if url == table["url"]:
        _refuse_password(url)
    scheme = re.match(r"[A-Za-z][A-Za-z0-9+.-]*(?=:)", url)
    if scheme is None:
        raise ConfigurationError("url: it must begin with a scheme, such as https://")
    own = {key: value for key, value in table.items() if key != _UPCASTS} | {"url": url}
    destination = _made(scheme[0].lower(), name, own, environment)
    if _UPCASTS not in table:
        return destination
    with within(f"{_UPCASTS}: "):
        load_module(TomlKeys(table, environment).text(_UPCASTS))
    # All but ``from_table``: it was made by now.
    return cast("Destination", InNewestVersion(destination))


def _refuse_password(url: str) -> None:
    try:
        has_password = bool(urlsplit(url).password)
    except ValueError:
        raise ConfigurationError("url: it can't be read as a URL") from None
    if has_password:
        raise ConfigurationError('url: a password must not stand in the file. Write url = "env:NAME", and set NAME')


def _made(scheme: str, name: str, table: Mapping[str, Any], environment: Mapping[str, str]) -> Destination:
    try:
        return _kind(scheme).from_table(name, table, environment)
    except ConfigurationError:
        raise
    except ModuleNotFoundError as error:
        needed = "the extra http: install outbox-mail[http]" if error.name == "httpcore" else f"the module {error.name}"
        raise ConfigurationError(f"it needs {needed}") from None
    except Exception as error:  # noqa: BLE001 - whatever a stranger's code raises
        # What that puts into its message may hold a secret.
        raise ConfigurationError(f"{scheme}: could not be made ({type(error).__name__})") from None


def _kind(scheme: str) -> type[Destination]:
    if scheme in _OWN:
        module, _, name = _OWN[scheme].partition(":")
        return cast("type[Destination]", getattr(import_module(module), name))
    offered = {point.name.lower(): point for point in entry_points(group=ENTRY_POINTS)}
    if scheme in offered:
        return cast("type[Destination]", offered[scheme].load())
    known = sorted({*_OWN, *offered} - {_PYTHON})
    hint = did_you_mean(f"{scheme}:", [f"{name}:" for name in known])
    raise ConfigurationError(
        f"url: events can't go to {scheme[:40]}:. {hint and hint + ' '}There are: {', '.join(known)}"
    )
