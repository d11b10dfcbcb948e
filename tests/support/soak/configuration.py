"""The settings and the providers file of the service under test."""

import json
from collections.abc import Mapping, Sequence
from typing import Final

from outbox_mail.settings import Settings

PROCESSES: Final = {"relay": 2, "worker": 2, "beat": 2, "run": 1}
"""Number of processes of each kind. ``run`` is ``outbox-mail run``, the all-in-one process without a broker."""
SENDING_KINDS: Final = ("worker", "run")
CONCURRENCY: Final[int] = Settings.model_fields["worker_concurrency"].default
MAX_REAPS: Final[int] = Settings.model_fields["max_reaps"].default
MAX_IN_FLIGHT: Final = CONCURRENCY * sum(PROCESSES[kind] for kind in SENDING_KINDS)
_CONSUMER_CONNECTIONS: Final = MAX_IN_FLIGHT // 4
"""A destination may use a quarter of each process's threads, and the consumer needs a connection for each."""
_OUTBOX_CONNECTIONS: Final = 62
"""The connections of the processes, of their replacements and of the producers."""
MAX_CONNECTIONS: Final = _OUTBOX_CONNECTIONS + _CONSUMER_CONNECTIONS
"""One PostgreSQL server holds both the outbox and the consumer's database."""
BACKLOG: Final = 200
"""More emails than all delivery threads together can send concurrently."""
LEASE_SECONDS: Final = 12.0
REPUBLISH_SECONDS: Final[float] = Settings.model_fields["republish_seconds"].default
RECOVERY_LIMIT_SECONDS: Final = LEASE_SECONDS + REPUBLISH_SECONDS
"""Messages that are waiting when a fault ends must finish within this time."""
SMTP_LATENCY_SECONDS: Final = 0.03

SETTINGS: Final = {
    "OUTBOX_MAIL_LEASE_SECONDS": f"{LEASE_SECONDS:g}",
    # The promise for urgent email is made for the defaults of these two.
    "OUTBOX_MAIL_REPUBLISH_SECONDS": f"{REPUBLISH_SECONDS:g}",
    "OUTBOX_MAIL_RELAY_POLL_SECONDS": str(Settings.model_fields["relay_poll_seconds"].default),
    # One process hosts all fake servers and proxies, and every worker thread may open a TLS connection at once.
    "OUTBOX_MAIL_SEND_DEADLINE_SECONDS": "8",
    "OUTBOX_MAIL_REAP_INTERVAL_SECONDS": "1",
    "OUTBOX_MAIL_DATABASE_TIMEOUT_SECONDS": "3",
    "OUTBOX_MAIL_RELAY_DATABASE_TIMEOUT_SECONDS": "3",
    "OUTBOX_MAIL_BROKER_TIMEOUT_SECONDS": "2",
    "OUTBOX_MAIL_RELAY_BACKOFF_MAX_SECONDS": "1",
    "OUTBOX_MAIL_OPERATOR_DELAY_SECONDS": "1",
    "OUTBOX_MAIL_WORKER_CONCURRENCY": str(CONCURRENCY),
    # Retries are only seconds apart here, so one fault could exhaust the default number of attempts.
    "OUTBOX_MAIL_MAX_ATTEMPTS": "100",
}

ROUTES: Final[Mapping[str, Sequence[str]]] = {
    "api": ["api"],
    "smtp_first": ["smtp", "api"],
    "api_first": ["api", "smtp"],
    "rerouted": ["smtp"],
}
"""The initial providers for each tag, in failover order. Untagged email has no fallback and must wait for SMTP."""


def format_providers_file(urls: Mapping[str, str], routes: Mapping[str, Sequence[str]]) -> str:
    """Return the TOML for the given provider URLs and tag routes."""
    tables = [f'[providers.{name}]\nurl = "{url}"\n' for name, url in urls.items()]
    tables += [f'[[routes]]\ntags = ["{tag}"]\nproviders = {json.dumps(names)}\n' for tag, names in routes.items()]
    return "".join(tables) + '[[routes]]\nproviders = ["smtp"]\n'
