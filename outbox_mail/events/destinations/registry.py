"""Builds destinations from their configuration. Each destination type is imported on demand."""

import re
from collections.abc import Mapping
from importlib.metadata import entry_points
from pkgutil import resolve_name
from typing import Any, Final, cast
from urllib.parse import urlsplit

from outbox_mail.config.extras import describe_missing_module
from outbox_mail.config.module_loader import load_module
from outbox_mail.config.toml_table import TomlKeys, prefix_errors
from outbox_mail.errors import ConfigurationError
from outbox_mail.events.destinations.base import Destination
from outbox_mail.events.destinations.upcasting import UpcastingDestination
from outbox_mail.net.tcp import is_loopback
from outbox_mail.text import suggest_close_match

ENTRY_POINTS: Final = "outbox_mail.destinations"
"""The entry-point group for plug-ins. Each entry maps a URL scheme to a class with ``from_table``."""

_PYTHON: Final = "python"
_CALL: Final = "call"
_API_CLASS: Final = "outbox_mail.events.destinations.api.destination:ApiDestination"
_UPCASTS: Final = "upcasts"
_BUILTIN_CLASSES: Final = {
    "https": "outbox_mail.events.destinations.http:HttpDestination",
    "http": "outbox_mail.events.destinations.http:HttpDestination",
    "amqp": "outbox_mail.events.destinations.amqp:RabbitDestination",
    "amqps": "outbox_mail.events.destinations.amqp:RabbitDestination",
    "redis": "outbox_mail.events.destinations.redis_streams:RedisStreamDestination",
    "rediss": "outbox_mail.events.destinations.redis_streams:RedisStreamDestination",
    "kafka": "outbox_mail.events.destinations.kafka:KafkaDestination",
    "kafkas": "outbox_mail.events.destinations.kafka:KafkaDestination",
    _PYTHON: "outbox_mail.events.destinations.python:PythonDestination",
}


def build_destination(name: str, table: Mapping[str, Any], environment: Mapping[str, str]) -> Destination:
    """Build a destination from its TOML configuration table, without connecting.

    The URL scheme, or the key ``call`` or ``python``, selects the destination class. Raises ``ConfigurationError`` if a
    key is invalid.
    """
    _validate_target(table)
    if _PYTHON in table:
        return _instantiate_destination(_PYTHON, name, table, environment)
    options, scheme = {key: value for key, value in table.items() if key != _UPCASTS}, None
    if "url" in table:
        url, scheme = _read_url(table, environment)
        # HTTP destinations resolve the URL themselves, because they mask one that comes from the environment.
        if scheme not in {"http", "https"}:
            options["url"] = url
    # A plug-in may have its own key named "call".
    if _CALL in table and scheme in {"http", "https"}:
        scheme = None
    destination = _instantiate_destination(scheme, name, options, environment)
    if _UPCASTS not in table:
        return destination
    with prefix_errors(f"{_UPCASTS}: "):
        module = load_module(TomlKeys(table, environment).text(_UPCASTS))
    # The wrapper lacks only ``from_table``, which is not needed after construction.
    return cast("Destination", UpcastingDestination(destination, module.__name__))


def is_local_destination(table: Mapping[str, Any], environment: Mapping[str, str]) -> bool:
    """Return whether a destination is a Python consumer, or connects directly to a loopback address."""
    if _PYTHON in table:
        return True
    if "url" not in table:
        return False  # A function that uses an SDK can connect anywhere.
    try:
        urls = [urlsplit(TomlKeys(table, environment).text("url"))]
        if isinstance(oauth := table.get("oauth"), Mapping):
            urls.append(urlsplit(TomlKeys(oauth, environment).text("token_url")))
    except ConfigurationError, ValueError:
        return False  # Reported when the destination is built.
    # In a plug-in's URL, the host could mean anything.
    return not (table.get("proxy") or table.get("brokers")) and all(
        url.scheme in _BUILTIN_CLASSES and is_loopback(url.hostname or "") for url in urls
    )


def _validate_target(table: Mapping[str, Any]) -> None:
    """Raise ``ConfigurationError`` unless the table says, without contradiction, where events are sent."""
    targets = [key for key in ("url", _CALL) if key in table]
    if _PYTHON in table and targets:
        raise ConfigurationError(
            f"python: cannot be combined with {targets[0]}. To call an API from your function, use call instead of "
            f"python. To run a consumer function, remove {' and '.join(targets)}"
        )
    if _PYTHON not in table and not targets:
        found = f" (found the keys {', '.join(table)[:200]})" if table else ""
        raise ConfigurationError(
            f"the destination has no target{found}. Set url for a webhook or broker, call for an API function, or "
            "python for a consumer function"
        )


def _read_url(table: Mapping[str, Any], environment: Mapping[str, str]) -> tuple[str, str]:
    """Return the destination's URL and its scheme in lowercase."""
    url = TomlKeys(table, environment).text("url")
    if url == table["url"] and not url.lower().startswith(("http:", "https:")):
        _reject_inline_password(url)
    scheme = re.match(r"[A-Za-z][A-Za-z0-9+.-]*(?=:)", url)
    if scheme is None:
        raise ConfigurationError("url: must begin with a scheme, such as https://")
    return url, scheme[0].lower()


def _reject_inline_password(url: str) -> None:
    try:
        has_password = bool(urlsplit(url).password)
    except ValueError:
        raise ConfigurationError(
            "url: must be a valid URL. Check the host and port, and percent-encode special characters"
        ) from None
    if has_password:
        raise ConfigurationError(
            "url: a password must not appear in the file. Put the URL in an environment variable and use "
            'url = "env:NAME"'
        )


def _instantiate_destination(
    scheme: str | None, name: str, table: Mapping[str, Any], environment: Mapping[str, str]
) -> Destination:
    try:
        return _load_destination_class(scheme).from_table(name, table, environment)
    except ConfigurationError:
        raise
    except ModuleNotFoundError as error:
        raise ConfigurationError(describe_missing_module("this destination", error)) from None
    except Exception as error:  # noqa: BLE001 - a plug-in may raise anything
        # Omit the exception message, which may contain a secret.
        raise ConfigurationError(
            f"{scheme or _CALL}: cannot create the destination ({type(error).__name__}). "
            "Check its settings in the destinations file and, for a plug-in, that it supports this release"
        ) from None


def _load_destination_class(scheme: str | None) -> type[Destination]:
    """Return the class for a URL scheme, or the API destination's class if ``scheme`` is None."""
    if scheme is None or scheme in _BUILTIN_CLASSES:
        return cast("type[Destination]", resolve_name(_API_CLASS if scheme is None else _BUILTIN_CLASSES[scheme]))
    plugins = {point.name.lower(): point for point in entry_points(group=ENTRY_POINTS)}
    if scheme in plugins:
        return cast("type[Destination]", plugins[scheme].load())
    known = sorted({*_BUILTIN_CLASSES, *plugins} - {_PYTHON})
    hint = suggest_close_match(f"{scheme}:", [f"{name}:" for name in known])
    raise ConfigurationError(
        f"url: unsupported scheme {scheme[:40]}:. {hint and hint + ' '}Use one of: {', '.join(known)}"
    )
