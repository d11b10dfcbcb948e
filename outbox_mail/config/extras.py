"""Names the extra to install when an optional dependency is missing."""

import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.util import find_spec
from typing import Final
lazy from importlib.metadata import distributions

from outbox_mail.errors import ConfigurationError

MODULES_BY_EXTRA: Final = {
    "cli": (
        "alembic",
        "babel",
        "css_inline",
        "dotenv",
        "fsspec",
        "jinja2",
        "lxml",
        "opentelemetry",
        "prometheus_client",
        "psycopg",
        "psycopg_pool",
        "pydantic",
        "pydantic_settings",
        "rich",
        "tinycss2",
        "typer",
    ),
    "service": ("amqp", "celery", "kombu", "redis"),
    "http": ("httptools", "httpx2"),
    "kafka": ("confluent_kafka",),
    "ses": ("botocore",),
    "oauth": ("cryptography", "jwt"),
    "dkim": ("cryptography",),
    "encryption": ("cryptography",),
    "schema": ("jsonschema_rs",),
    "s3": ("s3fs",),
    "flower": ("flower",),
    "api": ("starlette", "uvicorn"),
    "console": ("pygal", "starlette", "uvicorn"),
    # The servers are not listed, because the system's can be used instead.
    "embedded": ("psutil",),
}
"""The top-level modules that each extra adds. A module that is listed twice is attributed to the first extra."""
MINIMUM_VERSIONS: Final = {"celery": (5, 7), "redis": (8, 2)}
"""The ``cli`` extra installs beside any version of these packages, so older ones count as missing."""


def find_missing_extras(*extras: str) -> list[str]:
    """Return those of the extras that lack a module, without importing any module."""
    return [extra for extra in extras if not all(map(_is_installed, MODULES_BY_EXTRA[extra]))]


def require_extras(feature: str, *extras: str) -> None:
    """Raise ``ConfigurationError`` unless the extras are installed."""
    if missing := find_missing_extras(*extras):
        raise ConfigurationError(describe_missing_extras(feature, missing))


def describe_missing_module(feature: str, error: ModuleNotFoundError) -> str:
    """Return a message that names the extra with the missing module, or the module if no extra has it."""
    package = (error.name or "").partition(".")[0]
    for extra, modules in MODULES_BY_EXTRA.items():
        if package in modules:
            return describe_missing_extras(feature, [extra])
    return f"{feature} requires the module {error.name}, which is not installed. Install the package that provides it"


@contextmanager
def report_missing_extra(feature: str) -> Iterator[None]:
    """Convert a ``ModuleNotFoundError`` in the block into a ``ConfigurationError`` that says what to install."""
    try:
        yield
    except ModuleNotFoundError as error:
        raise ConfigurationError(describe_missing_module(feature, error)) from None


def describe_missing_extras(feature: str, extras: list[str]) -> str:
    """Return a message that says which extras to install for a feature."""
    names, noun = " and ".join(map(repr, extras)), "extra" if len(extras) == 1 else "extras"
    return f"{feature} requires the {names} {noun}. Install outbox-mail[{','.join(extras)}]"


def _is_installed(module: str) -> bool:
    if module not in MINIMUM_VERSIONS:
        # Once imported, kombu has no __spec__, which makes find_spec() raise.
        return sys.modules.get(module) is not None or find_spec(module) is not None

    version = next((each.version for each in distributions(name=module)), "0")
    return tuple(map(int, re.findall(r"\d+", version))) >= MINIMUM_VERSIONS[module]
