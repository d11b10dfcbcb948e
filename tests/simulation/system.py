"""Runs a scenario through the service's own tables, relay, delivery pipelines, clients and reaper.

Only the network and the clock are simulated. A queue in memory and a few threads take the place of Celery.
"""

import heapq
import math
import random
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from itertools import count
from uuid import UUID

import psycopg
import pytest
from psycopg.rows import namedtuple_row

from outbox_mail import emit, enqueue
from outbox_mail.errors import NotFoundError, RefusedError
from outbox_mail.events.destinations.config import load_destinations
from outbox_mail.events.outbox import EVENTS
from outbox_mail.events.routes import register_routes
from outbox_mail.mail.outbox import MAIL
from outbox_mail.operations.holds import pause_resume
from outbox_mail.operations.messages.actions import CANCEL, REQUEUE, apply_action
from outbox_mail.outbox.signals import Signals
from outbox_mail.runtime import wiring
from outbox_mail.runtime.periodic_jobs import PeriodicJobs
from outbox_mail.settings import Settings
from relay.broker import Broker
from relay.wiring import build_relay
from tests.simulation.clock import SEARCH_PATH, START_AT, VirtualClock, install_database_clock
from tests.simulation.network import PORTS, Call, Network
from tests.simulation.scenarios import ERP, FALLBACK, PRIMARY, TEMPLATES, Scenario

THREADS = 4
_RELAY_ROUND_SECONDS = 0.5
_HOUSEKEEPING_SECONDS = 1.0
"""The longest interval of the relay's jobs. If they change nothing for this long, the clock skips ahead."""
_TABLES = (
    *(table for outbox in (MAIL, EVENTS) for table in (outbox.table, outbox.attempts, outbox.holds)),
    *("outbox_events", "outbox_event_routes", "outbox_provider_records", "outbox_processes", "outbox_journal"),
)
_ROWS = " UNION ALL ".join(
    f"""SELECT {id_} AS id, status, error_code, attempt_count, hold_id, published_at, due_at, expires_at, locked_at,
        coalesce(sent_at, failed_at) AS ended_at FROM {outbox.table}"""
    for id_, outbox in (("id", MAIL), ("event_id", EVENTS))
)
_PROGRESS = f"""
    WITH m AS ({_ROWS}), h AS (SELECT * FROM (
        SELECT probe_at, early_probe_at, until FROM {MAIL.holds}
        UNION ALL SELECT probe_at, early_probe_at, until FROM {EVENTS.holds}) h WHERE coalesce(until > now(), true))
    SELECT (SELECT sum(hashtext(concat(id, status, hold_id, published_at))) FROM m),
        (SELECT extract(epoch FROM min(at))::float8 - {START_AT} FROM (
            SELECT unnest(ARRAY[due_at, expires_at, locked_at + interval '121 s']) FROM m WHERE ended_at IS NULL
            UNION ALL SELECT unnest(ARRAY[probe_at, early_probe_at, until]) FROM h) t (at) WHERE at > now()),
        EXISTS (SELECT FROM m WHERE ended_at IS NULL AND least(expires_at, locked_at + interval '120 s') <= now())"""


@dataclass
class Run:
    """What happened in a scenario. Messages are identified by their position in it."""

    scenario: Scenario
    calls: list[Call]
    rows: dict = field(default_factory=dict)
    """The final row of each message, with its status, error_code, attempt_count and ended_at."""
    cancellations: dict = field(default_factory=dict)
    """The times at which messages were successfully cancelled."""
    requeues: dict = field(default_factory=dict)
    audit_log: list = field(default_factory=list)
    """The time and action of each entry that the service wrote."""
    holds: list = field(default_factory=list)
    """The holds that an operator sees at the end."""


class Simulator:
    """Runs scenarios on one migrated database, which it empties before each."""

    def __init__(self, database_url, folder):
        self.url, self.folder = f"{database_url}?options=-csearch_path%3D{SEARCH_PATH}", folder
        with psycopg.connect(database_url, autocommit=True) as connection:
            install_database_clock(connection)
        for name in TEMPLATES:
            (folder / name).mkdir()
            for file in ("subject.txt", "body.txt"):
                (folder / name / file).write_text(name)
        (folder / "ONCE" / "template.toml").write_text('delivery = "at_most_once"')

    def run(self, scenario):
        with psycopg.connect(self.url, autocommit=True) as connection, pytest.MonkeyPatch.context() as patch:
            connection.execute(f"SET session_replication_role = replica; TRUNCATE {', '.join(_TABLES)} CASCADE")
            connection.execute("RESET session_replication_role")
            service = _Service(scenario, self._write_settings(scenario), connection, patch)
            try:
                return service.run()
            finally:
                service.close()

    def _write_settings(self, scenario):
        rate = f"rate_per_second = {scenario.rate_per_second}\n" if scenario.rate_per_second else ""
        url = {"smtp": "smtp://127.0.0.1:{}?tls=none", "postmark": "postmark://key@?api=http://127.0.0.1:{}"}
        how = {"webhook": "secrets = []", "function": 'call = "tests.simulation.network:post_event"'}[
            scenario.event_protocol
        ]
        providers, destinations = self.folder / "providers.toml", self.folder / "destinations.toml"
        providers.write_text(
            "".join(
                f'[providers.{name}]\nurl = "{url[scenario.email_protocol].format(PORTS[name])}"\n{rate}'
                for name in (PRIMARY, FALLBACK)[: 1 + scenario.has_fallback]
            )
        )
        destinations.write_text(
            f'[destinations.{ERP}]\nevents = ["*"]\nurl = "http://127.0.0.1:{PORTS[ERP]}/"\n{how}\n'
            f'allow = ["127.0.0.1"]\nconcurrency = {THREADS}\n{rate}'
            + 'delivery = "at_most_once"\n'
            * scenario.at_most_once_events
        )
        values = {
            "database_url": self.url,
            "providers": str(providers),
            "templates": str(self.folder),
            "default_sender": "shop@example.com",
            "max_attempts": scenario.max_attempts,
            "max_failing_seconds": scenario.max_failing_seconds,
        }
        if any(message.is_event for message in scenario.messages):
            values["destinations"] = str(destinations)
        # Earlier releases lack some settings, and scenarios can be replayed against them.
        return Settings(**{name: value for name, value in values.items() if name in Settings.model_fields})


class _Service(Broker):
    def __init__(self, scenario, settings, connection, patch):
        self._scenario, self._connection, signals = scenario, connection, Signals()
        self._clock = VirtualClock(connection)
        self._network = Network(scenario, self._clock)
        self._run = Run(scenario, self._network.calls)
        self._clock.install(patch)
        self._network.install(patch)
        mail = wiring.build_email_delivery(settings, signals, process="simulation")
        self._pipelines = {MAIL: mail, EVENTS: wiring.build_event_delivery(settings, signals, mail.database)}
        self._jobs = PeriodicJobs(settings, mail.database, mail.channel.stores, signals, lambda _: False)
        has_email = not all(message.is_event for message in scenario.messages)
        self._relay = build_relay(settings, signals, self, mail=has_email or not scenario.messages)
        patch.setattr("outbox_mail.outbox.deliver.retry.random", random.Random(0))
        patch.setattr("outbox_mail.mail.providers.smtp.recipients.random", random.Random(0))
        register_routes(connection, load_destinations(settings).configs)
        self._positions, self._queue, self._agenda, self._order = {}, [], [], count()
        self._relay_at = self._changed_at = self._timer_at = 0.0
        self._checksum, self._polls = None, self._relay._publish_jobs
        for position, message in enumerate(scenario.messages):
            self._schedule(message.at, self._add_message, position)
            if message.action:
                self._schedule(message.at + message.action_after_seconds, self._cancel, position)
        for interruption in scenario.interruptions:
            self._schedule(interruption.at, self._interrupt, interruption)

    def run(self):
        clock, scenario = self._clock, self._scenario
        bad = sum(bool(message.rejection) for message in scenario.messages)
        stop_at = scenario.stop_at or (bad + 2) * (scenario.max_failing_seconds + 2400)
        while (at := min(self._relay_at, clock.next_wakeup_at, *(each[0] for each in self._agenda[:1]))) < stop_at:
            clock.advance_to(at)
            while self._agenda and self._agenda[0][0] <= clock.now:
                heapq.heappop(self._agenda)[2]()
                self._note_change(relay_in_seconds=0.001)
            clock.wake_threads()
            if self._relay_at <= clock.now:
                self._run_relay_and_reaper()
            while self._queue and clock.thread_count < THREADS:
                clock.start_thread(partial(self._deliver, *heapq.heappop(self._queue)[2:]))
        return self._read_results()

    def close(self):
        self._clock.wake_threads(kill=True)
        if self._relay._connection:
            self._relay._connection.close()
        self._pipelines[MAIL].database.close()

    def publish(self, tasks, _published_at):
        rows = [(task.priority, task.config.outbox, UUID(id_)) for task in tasks for id_ in task.ids]
        # Rows that are due at the same time come in the order of their random ids.
        for row in sorted(rows, key=lambda row: self._find_position(*row[1:])):
            self._submit(*row)
        return len(rows)

    def _submit(self, priority, outbox, id_):
        heapq.heappush(self._queue, (priority, next(self._order), outbox, id_))

    def _find_position(self, outbox, id_):
        if id_ not in self._positions:
            sql = f"SELECT event_id FROM {outbox.table} WHERE id = %s"
            # The relay may not have committed the delivery yet.
            self._positions[id_] = self._positions[self._relay._connection.execute(sql, [id_]).fetchone()[0]]
        return self._positions[id_]

    def _deliver(self, outbox, id_):
        calls = self._network.begin_delivery(self._find_position(outbox, id_))
        try:
            result = self._pipelines[outbox].deliver(id_)
        except BaseException:
            for call in calls.values():
                call.killed = True
            raise
        finally:
            self._note_change(relay_in_seconds=_RELAY_ROUND_SECONDS)
        if result.next_in_order:
            self._submit(result.next_in_order[0], outbox, result.next_in_order[1])

    def _note_change(self, *, relay_in_seconds):
        self._changed_at = self._clock.now
        self._relay_at = min(self._relay_at, self._clock.now + relay_in_seconds)

    def _run_relay_and_reaper(self):
        now = self._clock.now
        self._relay._schedule_immediate_poll()
        self._relay._run_iteration()
        if any(at <= self._clock.monotonic() for job, at in self._relay._due_at.items() if job in self._polls):
            self._relay._run_iteration()
        checksum, timer_at, needs_reaper = self._connection.execute(_PROGRESS).fetchone()
        if needs_reaper:
            self._jobs.recover_stuck_messages()
        if needs_reaper or checksum != self._checksum or self._timer_at <= now:
            self._changed_at = now
        self._checksum, self._timer_at = checksum, math.inf if timer_at is None else timer_at
        settled_at = self._changed_at + _HOUSEKEEPING_SECONDS
        self._relay_at = max(now + 0.1, min(self._timer_at, settled_at if settled_at > now else math.inf) + 0.001)

    def _schedule(self, at, action, argument):
        heapq.heappush(self._agenda, (at, next(self._order), partial(action, argument)))

    def _add_message(self, position):
        message = self._scenario.messages[position]
        self._clock.advance_to(self._clock.now + 1e-5)
        if message.is_event:
            entity = ("order", message.key or position)
            id_ = emit(self._connection, message.kind, {}, entity=entity, priority=message.priority)
        else:
            seconds = message.expires_after_seconds
            id_ = enqueue(
                self._connection,
                to=message.to or f"to{position}@example{position}.com",
                bcc=[f"bcc{position}@example.com"] * message.has_bcc,
                sender=message.sender,
                template=message.kind,
                priority=message.priority,
                ordering_key=message.key,
                expires_at=seconds and datetime.fromtimestamp(self._clock.time() + seconds, UTC),
            )
        self._positions[id_] = position

    def _cancel(self, position):
        if self._apply_action(CANCEL, position):
            self._run.cancellations[position] = self._clock.now
            if "requeue" in self._scenario.messages[position].action:
                self._schedule(self._clock.now + 2, self._requeue, position)

    def _requeue(self, position):
        if self._apply_action(REQUEUE, position):
            self._run.requeues[position] = self._clock.now

    def _apply_action(self, action, position):
        ids = [id_ for id_, each in self._positions.items() if each == position]
        outbox = EVENTS if self._scenario.messages[position].is_event else MAIL
        with suppress(NotFoundError, RefusedError):
            apply_action(self._connection, action, ids[-1], by="operator", reason="simulated", outbox=outbox)
            return True
        return False

    def _interrupt(self, interruption):
        action, provider = interruption.action, interruption.provider
        options = {"by": "operator", "reason": "simulated", "outbox": EVENTS if provider == ERP else MAIL}
        with suppress(NotFoundError, RefusedError):
            if action == "kill":
                self._clock.wake_threads(kill=True)
            elif action == "pause":
                until = datetime.fromtimestamp(self._clock.time() + interruption.seconds, UTC)
                pause_resume.pause(self._connection, "provider", provider, until=until, **options)
            else:
                pause_resume.resume(self._connection, "provider", provider, **options)

    def _read_results(self):
        run, cursor = self._run, self._connection.cursor(row_factory=namedtuple_row)
        rows = cursor.execute(
            f"""SELECT id, status, error_code, attempt_count, extract(epoch FROM ended_at)::float8 - {START_AT} ended_at
                FROM ({_ROWS}) m"""
        )
        run.rows = {self._positions[row.id]: row for row in rows}
        run.audit_log = self._connection.execute(
            f"""SELECT extract(epoch FROM noted_at)::float8 - {START_AT}, action FROM outbox_journal
                WHERE done_by <> 'operator' ORDER BY id"""
        ).fetchall()
        run.holds = [hold for outbox in (MAIL, EVENTS) for hold in pause_resume.list_holds(self._connection, outbox)]
        return run
