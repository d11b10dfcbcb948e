"""Reports the limits that apply to each provider or destination, and how long its backlog will take."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from psycopg import Connection

from outbox_mail.constants import MAX_COUNTED_ROWS
from outbox_mail.outbox import process_registry
from outbox_mail.outbox.holds.conditions import build_hold_is_active_sql
from outbox_mail.outbox.holds.kinds import STOPS_MESSAGES, HoldKind
from outbox_mail.outbox.records import Outbox
from outbox_mail.outbox.stats.queue_counts import count_messages_by_hold, count_overdue
from outbox_mail.outbox.status import Status

_THROUGHPUT_SECONDS: Final = 30
_MAX_SENT_ROWS: Final = 10_000


@dataclass(frozen=True, slots=True)
class ProviderLimit:
    """The limits of a provider or destination, for all workers together. None means that there is no such limit."""

    provider: str
    learned_rate_per_second: float | None = None
    learned_concurrency: int | None = None
    configured_rate_per_second: float | None = None
    configured_concurrency: int | None = None
    counts_recipients: bool = False
    """Whether the configured rate counts recipients instead of messages."""
    backlog: int = 0
    """The number of due messages that wait for the provider."""
    is_backlog_partial: bool = False
    """Whether the backlog may be larger, because counting stops above 100,000 or some emails have no provider yet."""
    backlog_seconds: float | None = None
    """The estimated time to send the backlog. None if the provider is on hold or its throughput is unknown."""

    @property
    def is_learned(self) -> bool:
        """Whether the workers have slowed down because the provider throttled them or took no more connections."""
        return self.learned_rate_per_second is not None or self.learned_concurrency is not None

    @property
    def is_throttling(self) -> bool:
        """Whether the provider has said that it is sent too much.

        Only a learned rate shows that. Workers also lower the concurrency if a slow server lets a handshake time out.
        """
        return self.learned_rate_per_second is not None

    @property
    def is_in_effect(self) -> bool:
        """Whether the limit is worth an operator's attention, because it is learned or messages are waiting."""
        return self.is_learned or self.backlog > 0

    @property
    def learned_description(self) -> str:
        """The learned limits for display, or an empty string if there are none."""
        rate = self.learned_rate_per_second
        if rate is not None:
            rate = round(rate) if rate >= 10 else float(f"{rate:.2g}")
        return format_limit(rate, self.learned_concurrency)

    @property
    def configured_description(self) -> str:
        """The configured limits for display, or an empty string if there are none."""
        return format_limit(self.configured_rate_per_second, self.configured_concurrency)


def format_limit(rate_per_second: float | None, concurrency: int | None) -> str:
    """Format a rate and a concurrency as in "5/s, 3 concurrent", or return an empty string if there is neither."""
    parts = []
    if rate_per_second:
        parts.append(f"{rate_per_second:g}/s")
    if concurrency:
        parts.append(f"{concurrency} concurrent")
    return ", ".join(parts)


def list_limits(connection: Connection[Any], outbox: Outbox) -> list[ProviderLimit]:
    """Return the limits that the running workers report, sorted by provider. The backlogs are not measured."""
    limits: dict[str, ProviderLimit] = {}
    for details in process_registry.read_worker_details(connection).values():
        for name, limit in details.get(process_registry.CONFIGURED_LIMITS, {}).get(outbox.name, {}).items():
            limits[name] = ProviderLimit(
                name,
                configured_rate_per_second=limit.get("rate_per_second"),
                configured_concurrency=limit.get("concurrency"),
                counts_recipients=limit.get("rate_counts") == "recipients",
            )
    for name, learned in process_registry.read_learned_limits(connection, outbox.name).items():
        limits[name] = replace(
            limits.get(name, ProviderLimit(name)),
            learned_rate_per_second=learned.rate_per_second,
            learned_concurrency=learned.concurrency,
        )
    return [limits[name] for name in sorted(limits)]


def measure_backlogs(
    connection: Connection[Any], outbox: Outbox, limits: Sequence[ProviderLimit]
) -> list[ProviderLimit]:
    """Return the limits with each provider's backlog, and the time that it will take."""
    if not limits:
        return []
    has_unassigned = False
    if outbox.route:
        backlogs = _count_routed_messages(connection, outbox, [limit.provider for limit in limits])
    else:
        backlogs, has_unassigned = _count_unrouted_messages(connection, outbox)
    throughputs = measure_throughputs(connection, outbox)
    holds = connection.execute(
        f"""SELECT h.value FROM {outbox.holds} h
            WHERE h.scope IN ('all', 'provider') AND {STOPS_MESSAGES} AND {build_hold_is_active_sql("h")}"""
    )
    held = {name for (name,) in holds}
    measured = []
    for limit in limits:
        backlog = backlogs.get(limit.provider, 0)
        seconds = None
        # A hold on all messages has an empty value.
        if held.isdisjoint({"", limit.provider}):
            seconds = _estimate_seconds(limit, backlog, throughputs.get(limit.provider))
        is_partial = has_unassigned or backlog > MAX_COUNTED_ROWS
        measured.append(replace(limit, backlog=backlog, is_backlog_partial=is_partial, backlog_seconds=seconds))
    return measured


def _estimate_seconds(limit: ProviderLimit, backlog: int, throughput: float | None) -> float | None:
    if not backlog:
        return 0.0
    rates = [limit.learned_rate_per_second, limit.configured_rate_per_second]
    # These limits do not say how many messages pass in a second.
    if limit.learned_concurrency or limit.configured_concurrency or limit.counts_recipients:
        rates.append(throughput)
    known_rates = [rate for rate in rates if rate]
    if not known_rates:
        return None
    return backlog / min(known_rates)


def _count_routed_messages(connection: Connection[Any], outbox: Outbox, providers: list[str]) -> Mapping[str, int]:
    """Count each provider's due messages, in a channel whose rows name their provider."""
    rows = connection.execute(
        f"""SELECT p.name, (SELECT count(*) FILTER (WHERE w.status = '{Status.PENDING}' AND w.due_at <= now())
                FROM (SELECT m.status, m.due_at FROM {outbox.table} m
                    WHERE m.{outbox.route} = p.name AND m.status <> '{Status.FAILED}' AND m.sent_at IS NULL
                    ORDER BY m.created_at LIMIT {MAX_COUNTED_ROWS + 1}) w)
            FROM unnest(%s::text[]) p (name)""",
        [providers],
    )
    return dict(rows.fetchall())


def _count_unrouted_messages(connection: Connection[Any], outbox: Outbox) -> tuple[Mapping[str, int], bool]:
    """Count each provider's due messages, and return whether there are others whose provider is unknown."""
    due = count_overdue(connection, outbox, seconds=0)
    providers = process_registry.list_provider_names(connection)
    if len(providers) == 1:
        return {providers[0]: due}, False
    # The provider of a message is known only once a worker has parked it. A throttle is named after its providers.
    rows = connection.execute(
        f"SELECT id, value FROM {outbox.holds} WHERE kind = '{HoldKind.THROTTLE}' AND scope = 'provider'"
    )
    throttles = dict(rows.fetchall())
    backlogs = Counter[str]()
    for id_, messages in count_messages_by_hold(connection, outbox, list(throttles)).items():
        preferred_provider = throttles[id_].split(", ")[0]
        backlogs[preferred_provider] += messages
    return backlogs, due > backlogs.total()


def measure_throughputs(connection: Connection[Any], outbox: Outbox) -> Mapping[str, float]:
    """Return the messages per second that each provider has accepted since its first acceptance of the last 30 s."""
    rows = connection.execute(
        f"""SELECT m.provider, count(*) / greatest(extract(epoch FROM now() - min(m.sent_at)), 1)::float8
            FROM (SELECT m.provider, m.sent_at FROM {outbox.table} m
                WHERE m.status = '{Status.SENT}' AND m.sent_at > now() - interval '{_THROUGHPUT_SECONDS} s'
                ORDER BY m.sent_at DESC LIMIT {_MAX_SENT_ROWS}) m
            GROUP BY 1"""
    )
    return dict(rows.fetchall())
