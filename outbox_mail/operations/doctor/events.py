"""Check that integration events reach their destinations and contain no email addresses."""

from __future__ import annotations

import socket
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from datetime import UTC
from typing import Any, Final

import psycopg
from psycopg import Connection

from outbox_mail.errors import ConfigurationError
from outbox_mail.events.destination_status import (
    DestinationState,
    DestinationStatus,
    list_destination_statuses,
    measure_unrouted_backlog,
)
from outbox_mail.events.destinations.config import load_destinations
from outbox_mail.events.missing_destinations import ERROR_CODE as DESTINATION_MISSING
from outbox_mail.events.outbox import EVENTS
from outbox_mail.events.personal_data import find_event_types_with_email_addresses
from outbox_mail.events.routes import HEARTBEAT_KEY, compute_route_fingerprints, list_routes
from outbox_mail.operations.doctor.finding import (
    CheckResult,
    Severity,
    Topic,
    format_duration,
    report_ok,
    report_problem,
    report_warning,
)
from outbox_mail.operations.doctor.oauth import check_access_tokens
from outbox_mail.operations.doctor.pauses import format_waiting_count, get_pause_advice, is_forgotten, report_pauses
from outbox_mail.operations.doctor.sessions import make_connection_factory
from outbox_mail.operations.events.rename_checks import find_possible_renames
from outbox_mail.operations.formatting import format_capped_count
from outbox_mail.operations.holds.listing import list_holds
from outbox_mail.operations.holds.scope import HoldScope
from outbox_mail.operations.messages.related_waits import (
    CYCLE_ADVICE,
    MISSING_ENTITY_ADVICE,
    describe_cycle,
    find_stuck_waits,
)
from outbox_mail.operations.status.processes import list_processes, read_process_health
from outbox_mail.outbox.process_registry import FRESH_SECONDS, LIMIT_KEYS
from outbox_mail.settings import Settings

_SETTING: Final = "OUTBOX_MAIL_DESTINATIONS"
_INVALID_FILE_ADVICE: Final = f"Fix the file or {_SETTING}. Workers cannot start until then"
_LATE_SECONDS: Final = 900.0
_UNROUTED_SECONDS: Final = 60.0


def check_destinations(settings: Settings) -> CheckResult | list[CheckResult]:
    """Validate the destinations file, if one is configured, and obtain OAuth tokens. No event is sent."""
    if not settings.destinations:
        return []
    try:
        config = load_destinations(settings)
    except ConfigurationError as error:
        return report_problem("destinations", str(error), _INVALID_FILE_ADVICE)
    try:
        created = config.make()
    except ConfigurationError as error:
        return _report_unusable_destination(error, config.configs, settings)
    if not config.configs:
        return report_warning(
            "destinations",
            f"{settings.destinations} defines no destinations, so no events are delivered",
            "Add a destination to the file as a [destinations.NAME] table",
        )
    # A staging system may have production's credentials, and requesting a token could revoke production's.
    live = {
        name: destination
        for name, destination in created.items()
        if not settings.dry_run and (not settings.dry_run_remote_events or config.configs[name].is_local())
    }
    tokens = check_access_tokens(live, settings)
    for destination in created.values():
        destination.close()
    found = report_ok("destinations", ", ".join(config.configs))
    return [found, *tokens] if tokens else found


def _report_unusable_destination(error: ConfigurationError, names: Collection[str], settings: Settings) -> CheckResult:
    """Report a destination that this process cannot create, perhaps because only workers have its secrets or code."""
    if not settings.provider_is_missing:
        return report_problem("destinations", str(error), _INVALID_FILE_ADVICE)
    if _list_destinations_of_other_hosts(settings).issuperset(names):
        return report_warning(
            "destinations",
            f"running workers have loaded them, but they cannot be checked here: {error}",
            "Run doctor in a worker's environment",
        )
    advice = f"Fix the file or {_SETTING}. If workers have their own settings, run doctor in their environment"
    return report_problem("destinations", str(error), advice)


def _list_destinations_of_other_hosts(settings: Settings) -> set[str]:
    """Return the names of the destinations that workers on other hosts or in other containers have loaded."""
    try:
        with make_connection_factory(settings)() as connection:
            processes = list_processes(connection)
    except psycopg.Error:
        return set()  # Reported by the database check.
    names: set[str] = set()
    for process in processes:
        if process.idle_seconds < FRESH_SECONDS and process.host != socket.gethostname():
            names.update(process.details.get(LIMIT_KEYS, {}).get(EVENTS.name, ()))
    return names


def check_routing(connection: Connection[Any], settings: Settings) -> CheckResult | list[CheckResult]:
    """Check that a relay is assigning newly emitted events to their destinations."""
    waiting = measure_unrouted_backlog(connection)
    if waiting.oldest_age_seconds is None:
        return report_ok("new events", "all routed") if settings.destinations else []
    age = format_duration(waiting.oldest_age_seconds)
    found = f"{_format_event_count(waiting.events)} waiting for a relay, the oldest for {age}"
    late = waiting.oldest_age_seconds > _UNROUTED_SECONDS
    brief = f"{_format_event_count(waiting.events)} waiting for a relay with {_SETTING} set" if late else ""
    if not settings.destinations and not list_routes(connection):
        advice = f"Set {_SETTING} to the path of your destinations file, and restart relays and workers"
        found += ". No destinations file is configured"
    elif late:
        advice = f"Start a relay with {_SETTING} set, and check its log"
    else:
        return report_ok("new events", found)
    return report_problem("new events", found, advice, brief).about(Topic.PROCESSES)


def check_route_consistency(connection: Connection[Any], settings: Settings) -> list[CheckResult]:
    """Warn if the event routes in the database do not match the destinations files in use.

    The comparison covers the local destinations file and the file that each running process has loaded.
    """
    files = {
        process.name: process.details[HEARTBEAT_KEY]
        for process in list_processes(connection)
        if process.idle_seconds < FRESH_SECONDS and process.details.get(HEARTBEAT_KEY)
    }
    if settings.destinations:
        with suppress(ConfigurationError):  # Reported by check_destinations.
            files["the local file"] = compute_route_fingerprints(load_destinations(settings).configs)
    routes = list_routes(connection)
    if not routes or not files:
        return []
    checks = []
    for name in sorted({route.destination for route in routes}.union(*files.values())):
        active = {route.fingerprint for route in routes if route.destination == name}
        sources: dict[str | None, list[str]] = {}
        for source, fingerprints in files.items():
            sources.setdefault(fingerprints.get(name), []).append(source)
        if len(sources) > 1:
            found = "destinations files differ: " + "; ".join(
                f"{f'version {version}' if version else 'missing'} in {', '.join(names)}"
                for version, names in sources.items()
            )
            advice = "Restart all relays and workers with the same file. See outbox-mail events routes"
        elif sources.keys() - active - {None}:
            found, advice = (
                "the configured route is not registered yet",
                "Start a relay or worker with this destinations file to register the route",
            )
        elif active - sources.keys():
            found = "a route is still active although no destinations file defines it"
            advice = f"Add the route to the file again, or run: outbox-mail events retire {name} --reason removed"
        else:
            continue
        checks.append(report_warning(f"route {name}", found, advice))
    return checks or [report_ok("routes", "the database and all destinations files agree")]


def check_renamed_destinations(connection: Connection[Any], settings: Settings) -> list[CheckResult]:
    """Warn if a destination seems to have been renamed in the destinations file, leaving its remote ids behind."""
    try:
        configured: dict[str, Sequence[str]] = {
            name: config.events for name, config in load_destinations(settings).configs.items()
        }
    except ConfigurationError:
        return []  # Reported by check_destinations.
    configured = configured or {route.destination: route.events for route in list_routes(connection) if route.processes}
    return [
        report_warning(f"remote ids of {rename.old}", rename.description, rename.advice)
        for rename in find_possible_renames(connection, configured)
    ]


def check_destination_status(connection: Connection[Any], settings: Settings) -> list[CheckResult]:
    """Report the pauses of events, and the delivery status of each destination."""
    return assess_destinations(connection, settings, list_destination_statuses(connection))


def assess_destinations(
    connection: Connection[Any], settings: Settings, statuses: Sequence[DestinationStatus]
) -> list[CheckResult]:
    """Report the given destinations, preceded by the pauses that are not specific to one of them."""
    paused = [hold for hold in list_holds(connection, EVENTS) if hold.active and hold.kind != "breaker"]
    listed = {status.destination for status in statuses}
    own = {hold.value for hold in paused if hold.scope == HoldScope.PROVIDER} & listed
    others = [hold for hold in paused if hold.scope != HoldScope.PROVIDER or hold.value not in own]
    forgotten = {hold.value for hold in paused if hold.scope == HoldScope.PROVIDER and is_forgotten(hold)}
    is_all_paused = any(hold.scope == HoldScope.ALL for hold in paused)
    configured = _find_configured_destinations(connection, settings) if statuses else None
    found = report_pauses(connection, EVENTS, "event holds", others)
    for status in statuses:
        found += _assess_destination(
            connection,
            status,
            configured,
            check_health=not is_all_paused or status.destination in own,
            has_old_pause=status.destination in forgotten,
        )
    return found


def _assess_destination(
    connection: Connection[Any],
    status: DestinationStatus,
    configured: Collection[str] | None,
    *,
    check_health: bool,
    has_old_pause: bool,
) -> list[CheckResult]:
    """Report the state of one destination, followed by the problems that need an operator's decision."""
    if configured is None:
        is_missing = status.state == DestinationState.HELD and status.reason == DESTINATION_MISSING
    else:
        is_missing = status.destination not in configured
    decisions = [
        *_check_remote_ids(status),
        *_check_versions(status),
        *_check_unknown_outcomes(status),
        *_check_blocked_entities(status),
    ]
    decisions += _check_related_waits(connection, status)
    if is_missing and status.waiting:
        return [_report_missing_destination(status), *decisions]
    if not check_health:
        return decisions
    health = _check_destination_health(status, has_old_pause=has_old_pause)
    if health.level is Severity.OK and (is_missing or decisions):
        return decisions
    return [health, *decisions]


def _find_configured_destinations(connection: Connection[Any], settings: Settings) -> Collection[str] | None:
    """Return the destinations of the running workers, or else those of the local file. Return None if unknown."""
    if workers := read_process_health(connection, stale_seconds=settings.health_stale_seconds).alive["worker"]:
        # Workers of earlier releases do not report their destinations.
        files = [worker.details.get(HEARTBEAT_KEY) for worker in workers]
        return None if None in files else {name for file in files for name in file or ()}
    if not settings.destinations:
        return None
    try:
        return load_destinations(settings).configs
    except ConfigurationError:
        return None  # Reported by check_destinations.


def _report_missing_destination(status: DestinationStatus) -> CheckResult:
    name = status.destination
    return report_problem(
        f"destination {name}",
        f"not in the destinations file of any running worker. Events waiting: {format_capped_count(status.waiting)}",
        "Add the destination to the file again, and start a worker with that file. To remove it, run "
        f"outbox-mail events retire {name} --reason gone, then "
        f"outbox-mail events cancel --destination {name} --reason gone",
        f"destination {name} is not in the destinations file of any running worker"
        + format_waiting_count(status.waiting, EVENTS),
    ).about(Topic.DESTINATION, name)


def _check_destination_health(status: DestinationStatus, *, has_old_pause: bool) -> CheckResult:
    name, waiting = f"destination {status.destination}", f"Events waiting: {format_capped_count(status.waiting)}"
    backlog = format_waiting_count(status.waiting, EVENTS)
    if status.state is DestinationState.HELD:
        return report_problem(
            name,
            f"all deliveries are failing ({status.reason}). {waiting}",
            "Contact the destination's operator, or fix its URL or secret. Delivery resumes in order once it recovers",
            f"{name} is down ({status.reason}){backlog}",
        ).about(Topic.DESTINATION, status.destination)
    if status.state is not DestinationState.OPEN:
        until = f" until {status.until.astimezone(UTC):%Y-%m-%d %H:%M} UTC" if status.until else ""
        state = "in maintenance" if status.state is DestinationState.MAINTENANCE else "paused"
        is_overdue = has_old_pause and status.waiting > 0
        return (report_problem if is_overdue else report_warning)(
            name,
            f"{status.state_description}. {waiting}",
            get_pause_advice(EVENTS, is_overdue=is_overdue),
            f"{name} is {state}{until}{backlog}",
        ).about(Topic.HOLDS, commands=f"To end the pause: outbox-mail events resume destination {status.destination}")
    if (status.oldest_waiting_age_seconds or 0) > _LATE_SECONDS:
        age = format_duration(status.oldest_waiting_age_seconds or 0)
        return report_problem(
            name,
            f"{waiting}, the oldest for {age}",
            "If no pause or stopped process explains this, check the destination's responses",
            f"{_format_event_count(status.waiting)} waiting for {name}, the oldest for {age}",
        ).about(
            Topic.DESTINATION,
            status.destination,
            commands=f"Run outbox-mail events list --destination {status.destination} --status pending",
        )
    failed = f"{_format_event_count(status.failed)} failed at {name}" if status.failed else ""
    return report_ok(name, ". ".join(filter(None, (status.state_description, waiting, failed))), failed)


def _check_remote_ids(status: DestinationStatus) -> Iterator[CheckResult]:
    # The console cannot change remote ids, so these commands are part of the advice that it shows.
    name = status.destination
    if status.waiting_after_url_change:
        events = _format_event_count(status.waiting_after_url_change)
        yield report_problem(
            f"destination {name}",
            f"{events} waiting, because remote ids were assigned under another url",
            f"If it is the same system, run outbox-mail events ids confirm {name} --reason moved. "
            "Otherwise, replay the entities to the new system, or set or clear their ids",
            f"{events} waiting for a decision about remote ids, because the url of destination {name} has changed",
        ).about(Topic.DESTINATION, name)
    if status.waiting_for_stale_ids:
        events = _format_event_count(status.waiting_for_stale_ids)
        yield report_problem(
            f"destination {name}",
            f"{events} waiting, because a replay has put remote ids in doubt",
            f"To see the ids, run outbox-mail events ids list {name} --stale. "
            f"If they are still correct, run outbox-mail events ids confirm {name} --stale --reason checked. "
            "Otherwise, replay the events that created the documents, or set or clear the ids",
            f"{events} waiting for a decision about stale remote ids at destination {name}",
        ).about(Topic.DESTINATION, name)


def _check_versions(status: DestinationStatus) -> Iterator[CheckResult]:
    if status.waiting_for_version:
        name, events = status.destination, _format_event_count(status.waiting_for_version)
        yield report_problem(
            f"destination {name}",
            f"{events} waiting, because the workers' code does not support the schema version",
            "Deploy workers that support the version and have an @upcast function that produces it",
            f"{events} waiting for a schema version that destination {name} does not support yet",
        ).about(Topic.DESTINATION, name, commands=f"Run outbox-mail events list --destination {name} --status pending")


def _check_unknown_outcomes(status: DestinationStatus) -> Iterator[CheckResult]:
    if status.unknown_outcomes:
        name, events = status.destination, _format_event_count(status.unknown_outcomes)
        yield report_problem(
            f"destination {name}",
            f"{events} failed with an unknown outcome",
            "Look for each event at the destination. Discard it if it arrived, and requeue it if it did not. "
            "If it created a document, first store that document's id with outbox-mail events ids set",
            f"{events} may or may not have reached destination {name}",
        ).about(
            Topic.DESTINATION,
            name,
            commands=f"Run outbox-mail events list --destination {name} --status failed --error-code outcome_unknown, "
            f"then outbox-mail events discard ID --destination {name} --reason arrived "
            f"or outbox-mail events requeue ID --destination {name} --reason lost",
        )


def _check_blocked_entities(status: DestinationStatus) -> Iterator[CheckResult]:
    if status.unknown_outcomes and status.unknown_outcomes == status.failed:
        return  # Nothing was rejected, and the advice for unknown outcomes applies instead.
    if status.blocked_entities:
        name, blocked = f"destination {status.destination}", format_capped_count(status.blocked_entities)
        yield report_problem(
            name,
            f"entities blocked by a rejected event: {blocked}",
            "Find out why the events were rejected. If the cause is at the destination, fix it and requeue them. "
            "If an event's data is wrong, emit a corrected event that names its type in replaces",
            f"rejected events block {blocked} {'entity' if status.blocked_entities == 1 else 'entities'} at {name}",
        ).about(
            Topic.DESTINATION,
            status.destination,
            commands=f"Run outbox-mail events list --destination {status.destination} --status failed, "
            f"then outbox-mail events requeue ID --destination {status.destination} --reason fixed "
            f"or outbox-mail events skip ID --destination {status.destination} --reason obsolete",
        )


def _check_related_waits(connection: Connection[Any], status: DestinationStatus) -> Iterator[CheckResult]:
    """Report the waits for related entities that cannot end by themselves.

    The summaries name no entity, because they are shown to people who may not read messages.
    """
    if not status.waiting_for_related_entities:
        return
    name = f"destination {status.destination}"
    stuck = find_stuck_waits(connection, status.destination)
    if stuck.cycle:
        yield report_problem(
            name,
            f"events wait for each other in a cycle: {describe_cycle(stuck.cycle)}",
            CYCLE_ADVICE,
            f"events wait for each other in a cycle at {name}",
        ).about(
            Topic.DESTINATION, status.destination, commands=f"Run outbox-mail events show {stuck.cycle[0].event_id}"
        )
    # With after=, the failed event is among the blocked entities, which have their own advice.
    if stuck.rejected:
        yield report_problem(
            name,
            f"events require {stuck.rejected.entity}, whose event {stuck.rejected.event_id} failed",
            MISSING_ENTITY_ADVICE,
            f"events wait for a required entity that {name} has rejected",
        ).about(
            Topic.DESTINATION, status.destination, commands=f"Run outbox-mail events show {stuck.rejected.event_id}"
        )


def _format_event_count(number: int) -> str:
    return f"{format_capped_count(number)} {'event' if number == 1 else 'events'}"


def check_personal_data(connection: Connection[Any], _settings: Settings) -> list[CheckResult]:
    """Warn about events that contain email addresses, which every destination would then store."""
    return [
        report_warning(
            "personal data",
            f"{found.type} events contain an email address in {found.address_path}",
            "Emit the person's id instead, and let consumers look up the address",
        )
        for found in find_event_types_with_email_addresses(connection)
    ]


CHECKS: Final = (
    check_routing,
    check_renamed_destinations,
    check_route_consistency,
    check_destination_status,
    check_personal_data,
)
