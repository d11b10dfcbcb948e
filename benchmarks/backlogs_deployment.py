"""A deployment for one scenario of the ``backlogs`` benchmark, with its backlogs and probes."""

import itertools
import json
import math
import shutil
import socket
import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import psycopg

from benchmarks import service
from benchmarks.contenders import HTTP_SINK
from benchmarks.deployments import CELERY, RUN, start_service
from benchmarks.infrastructure import ROOT, start_testbed
from benchmarks.peers.sample_event import EVENT, SECRET
from benchmarks.process_stats import count_threads, list_process_tree
from benchmarks.version_comparison import Version
from outbox_mail import emit, enqueue
from outbox_mail.outbox.write.insert import NOTIFY_SQL
from outbox_mail.testing.waiting import wait_until

DEPLOYMENTS: Final = {"run": RUN, "celery": CELERY}
NEWSLETTER: Final = "NEWSLETTER"
"""The template of every email backlog. It is a copy of the sample template, which the probes use."""
BULK_PROVIDER: Final = "bulk"
LIMITED_DOMAIN: Final = "limited.example.com"
SETUP_SECONDS: Final = 600.0

# Copying the parameters of a stored email spares PostgreSQL from compressing them for every row.
_EMAILS_SQL: Final = """
    INSERT INTO email_messages (id, "to", template, parameters, tags, ordering_key, ordering_seq)
    SELECT uuidv7(), ARRAY['reader' || n || '@' || %(domain)s], %(template)s, sample.parameters, %(tags)s,
        %(key)s::text, CASE WHEN %(key)s::text IS NOT NULL THEN nextval('outbox_turns_seq_seq') END
    FROM (SELECT parameters FROM email_messages LIMIT 1) sample, generate_series(1, %(count)s::int) n"""
_EVENTS_SQL: Final = """
    WITH entities AS (
        INSERT INTO outbox_event_entities (entity_type, entity_id, last_seq)
        SELECT %(entity)s, n, 1 FROM generate_series(%(start)s::int, %(stop)s::int - 1) n RETURNING *)
    INSERT INTO outbox_events (id, type, entity_type, entity_id, seq, data, related_entities, required_entities)
    SELECT uuidv7(), entity_type || '.saved', entity_type, entity_id, 1, %(data)s, %(requires)s, %(requires)s
    FROM entities"""


@dataclass
class Deployment:
    """A running service. A message is identified by the name under which its sink records it."""

    connection: psycopg.Connection[Any]
    environment: Mapping[str, str]
    journals: Sequence[service.Journal]
    pids: Sequence[int]
    postgres_pid: int
    _arrivals: dict[str, float] = field(default_factory=dict)
    _numbers: Iterator[int] = field(default_factory=itertools.count)

    def send_email(self) -> str:
        """Commit an email that is unrelated to any backlog, and return its name."""
        address = f"probe{next(self._numbers)}@example.com"
        with self.connection.transaction():
            enqueue(self.connection, **service.mail(address))
        return address

    def send_email_to_reader(self, number: int, *, domain: str) -> str:
        """Commit an email to the recipient of a backlog's row, counting from 1, and return its name.

        The sink records only addresses, so a capital letter tells this email from that person's newsletter, whose
        name is in lower case. Workers ignore case when they compare recipients.
        """
        address = f"Reader{number}@{domain}"
        with self.connection.transaction():
            enqueue(self.connection, **service.mail(address))
        return address

    def send_event(self, priority: str = "normal") -> str:
        """Commit an event for the healthy destination, and return its name."""
        number = next(self._numbers)
        with self.connection.transaction():
            emit(self.connection, "probe.saved", EVENT, entity=("probe", number), priority=priority)
        return f"probe/{number} 1"

    def wait_for_arrival(self, name: str, *, until: float) -> float:
        """Return the Unix time at which a sink accepted the message, or infinity if that was not before ``until``."""

        def has_arrived() -> bool:
            for journal in self.journals:
                self._arrivals.update(journal.accepted())
            return name in self._arrivals

        with suppress(TimeoutError):
            wait_until(has_arrived, max(0, until - time.time()), every_seconds=0.02)
        arrived_at = self._arrivals.get(name, math.inf)
        return arrived_at if arrived_at < until else math.inf

    def has_passed_newsletter(self, name: str) -> bool:
        """Return whether an email from ``send_email_to_reader()`` was seen to arrive before its reader's newsletter."""
        return self._arrivals.get(name, math.inf) < self._arrivals.get(name.lower(), math.inf)

    def require_arrival(self, name: str) -> float:
        """Return the Unix time at which a sink accepted the message. Raise ``TimeoutError`` if it does not arrive."""
        arrived_at = self.wait_for_arrival(name, until=time.time() + 90)
        if math.isinf(arrived_at):
            raise TimeoutError(f"{name} did not arrive")
        return arrived_at

    def add_emails(self, count: int, *, domain: str, tags: Sequence[str], ordering_key: str | None) -> None:
        """Commit a backlog of newsletters at normal priority."""
        values = {"count": count, "domain": domain, "template": NEWSLETTER, "tags": list(tags), "key": ordering_key}
        self.connection.execute(_EMAILS_SQL, values)
        self.connection.execute(NOTIFY_SQL)

    def add_events(self, entity: str, ids: range, *, requires: list[str] | None = None) -> None:
        """Insert the first event of each of these entities."""
        values = {"entity": entity, "start": ids.start, "stop": ids.stop, "requires": requires}
        self.connection.execute(_EVENTS_SQL, values | {"data": json.dumps(EVENT)})
        self.connection.execute(NOTIFY_SQL)

    def wait_until_routed(self) -> float:
        """Wait until every event has been routed, and return the time that this took."""
        started_at = time.monotonic()
        # The newest is routed last, so it is found without reading the dead entries of the others.
        last = "SELECT position FROM outbox_events WHERE routed_at IS NULL ORDER BY position DESC LIMIT 1"
        wait_until(lambda: not self.connection.execute(last).rowcount, SETUP_SECONDS, "routing", every_seconds=0.1)
        return time.monotonic() - started_at

    def read_number(self, sql: str) -> int:
        """Return the result of a query for one number."""
        [(number,)] = self.connection.execute(sql.encode()).fetchall()
        return int(number)

    def pause(self, scope: str, value: str) -> None:
        """Pause email with the version's own command."""
        command = [service.WORKER[0], "pause", scope, value, "--reason=benchmark", "--force"]
        subprocess.run(command, env=self.environment, cwd=ROOT, stdout=subprocess.DEVNULL, check=True)

    def count_threads(self) -> int:
        """Return the largest number of threads in any of the service's processes."""
        return max(count_threads(each) for pid in self.pids for each in list_process_tree(pid))


def _format_providers(port: int, bulk_port: int, count: int, *, limited_domain: bool, limited_provider: bool) -> str:
    ports = {"main": port}
    if count > 1:
        ports[BULK_PROVIDER] = bulk_port
    ports |= {f"unused{number}": port for number in range(count - len(ports))}
    tables = []
    for name, each in ports.items():
        tables.append(f'[providers.{name}]\nurl = "smtp://127.0.0.1:{each}?tls=none"')
        if limited_provider:
            tables.append("rate_per_second = 14")
        tables.append(f'[[routes]]\ntags = ["{name}"]\nproviders = ["{name}"]')
    tables.append('[[routes]]\nproviders = ["main"]')
    if limited_domain:
        tables.append(f'[recipient_domains."{LIMITED_DOMAIN}"]\nrate_per_second = 5')
    return "\n".join(tables)


def _format_destinations(port: int, offline_port: int, count: int) -> str:
    destinations = {
        "healthy": (port, ["probe.*", "customer.*", "order.*"]),
        "offline": (offline_port, ["product.*"]),
    }
    destinations |= {f"unused{number}": (port, [f"unused{number}.*"]) for number in range(count - len(destinations))}
    return "\n".join(
        f'[destinations.{name}]\nurl = "http://127.0.0.1:{each}/"\nallow = ["127.0.0.1"]\n'
        f'secrets = ["env:SINK_SECRET"]\nevents = {json.dumps(events)}'
        for name, (each, events) in destinations.items()
    )


def _write_configuration(folder: Path, providers: str, destinations: str) -> dict[str, str]:
    """Write the templates and the two files, and return the settings that name them."""
    for template in (service.TEMPLATE, NEWSLETTER):
        shutil.copytree(service.MAIL / service.TEMPLATE, folder / "templates" / template)
    (folder / "providers.toml").write_text(providers)
    (folder / "destinations.toml").write_text(destinations)
    return {
        "OUTBOX_MAIL_TEMPLATES": str(folder / "templates"),
        "OUTBOX_MAIL_PROVIDERS": str(folder / "providers.toml"),
        "OUTBOX_MAIL_DESTINATIONS": str(folder / "destinations.toml"),
    }


@contextmanager
def start_deployment(
    version: Version,
    name: str,
    *,
    providers: int = 2,
    destinations: int = 2,
    broken_provider: bool = False,
    limited_domain: bool = False,
    limited_provider: bool = False,
    provider_latency_ms: int = 0,
) -> Iterator[Deployment]:
    """Start one of ``DEPLOYMENTS`` on its own servers, and deliver one email and one event."""
    with (
        start_testbed(migrated=False) as testbed,
        service.sink(testbed, latency_ms=provider_latency_ms) as emails,
        service.sink(testbed, HTTP_SINK) as events,
        psycopg.connect(testbed.postgres.url, autocommit=True) as connection,
        socket.socket() as offline,
    ):
        # A port that is bound but not listening refuses connections, and no other program can take it.
        offline.bind(("127.0.0.1", 0))
        offline_port = offline.getsockname()[1]
        bulk_port = offline_port if broken_provider else emails.port
        environment = service.environment(testbed, emails.port, SINK_SECRET=SECRET) | version.environment
        del environment["OUTBOX_MAIL_PROVIDER_URL"]
        environment |= _write_configuration(
            testbed.folder,
            _format_providers(
                emails.port, bulk_port, providers, limited_domain=limited_domain, limited_provider=limited_provider
            ),
            _format_destinations(events.port, offline_port, destinations),
        )
        version.migrate(environment)
        with start_service(testbed, DEPLOYMENTS[name], environment) as components:
            pids = [pid for component in components.values() for pid in component]
            journals = [emails.journal, events.journal]
            deployment = Deployment(connection, environment, journals, pids, testbed.postgres.pid)
            for message in (deployment.send_email(), deployment.send_event()):
                deployment.require_arrival(message)
            version.check_imports(uses_celery=name == "celery")
            yield deployment
