"""The treatment of Celery's environment variables, which belong to the application's own Celery app."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, Protocol

from pydantic import SecretStr

from outbox_mail.config.connection_urls import normalize_broker_url
from outbox_mail.constants import EVENT_QUEUES, QUEUES, UPKEEP_QUEUE
from outbox_mail.errors import ConfigurationError

_BROKER_VARIABLE: Final = "CELERY_BROKER_URL"
_BROKER_VARIABLES: Final = (_BROKER_VARIABLE, "CELERY_BROKER_READ_URL", "CELERY_BROKER_WRITE_URL")
_UNPREFIXED_VARIABLES: Final = ("BROKER_URL", "RESULT_BACKEND", "LOADER", "CONFIG_MODULE")
"""The variables that the ``celery`` command copies to their ``CELERY_`` counterparts."""
_QUEUE_VARIABLES: Final = ("CELERY_WORKER_QUEUES", "CELERY_WORKER_EXCLUDE_QUEUES")
_OWN_QUEUES: Final = frozenset({*QUEUES.values(), *EVENT_QUEUES.values(), UPKEEP_QUEUE})
_ADVICE: Final = "Set OUTBOX_MAIL_BROKER_URL to the Redis URL that outbox-mail should use"


class _BrokerSettings(Protocol):
    @property
    def broker_url(self) -> SecretStr: ...

    @property
    def model_fields_set(self) -> set[str]: ...


def resolve_broker_url(settings: _BrokerSettings) -> str:
    """Return ``OUTBOX_MAIL_BROKER_URL`` if it is set, otherwise ``CELERY_BROKER_URL`` or the default.

    Raises ``ConfigurationError`` if Celery's variables apply but do not name a single Redis broker.
    """
    own_url = settings.broker_url.get_secret_value()
    if "broker_url" in settings.model_fields_set:
        return own_url
    url = os.environ.get(_BROKER_VARIABLE)
    for name in _BROKER_VARIABLES:
        if (other := os.environ.get(name)) and other != url:
            raise ConfigurationError(f"{name} is set, but outbox-mail does not use it. {_ADVICE}")
    try:
        return normalize_broker_url(url) if url else own_url
    except ValueError as error:
        raise ConfigurationError(f"{_BROKER_VARIABLE}: {error}. {_ADVICE}") from None


def list_ignored_variables() -> list[str]:
    """Return the names of the variables that are set and that Celery's command line must not see."""
    return sorted(
        name
        for name, value in os.environ.items()
        if (name.startswith("CELERY_") or name in _UNPREFIXED_VARIABLES)
        and name not in _BROKER_VARIABLES
        and not (name in _QUEUE_VARIABLES and {queue.strip() for queue in value.split(",")} <= _OWN_QUEUES)
    )


@contextmanager
def hide_ignored_variables() -> Iterator[None]:
    """Remove the ignored variables from the environment, and restore them on exit. This is not thread-safe."""
    hidden = {name: os.environ.pop(name) for name in list_ignored_variables()}
    try:
        yield
    finally:
        os.environ.update(hidden)
