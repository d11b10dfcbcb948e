"""Whether integration events reach their destinations, and say no more than they should."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC
from typing import Any, Final

from psycopg import Connection

from outbox_mail.errors import ConfigurationError
from outbox_mail.events.destination_status import Standing, State, standings, unrouted
from outbox_mail.events.destinations.config import destinations_of
from outbox_mail.events.personal_data import types_with_addresses
from outbox_mail.events.routes import HEARTBEAT_KEY, compute_fingerprints, list_routes
from outbox_mail.operations.doctor.finding import Check, duration, ok, problem, warning
from outbox_mail.operations.formatting import counted
from outbox_mail.operations.status.processes import list_processes
from outbox_mail.outbox.process_registry import FRESH_SECONDS
from outbox_mail.settings import Settings

_SETTING: Final = "OUTBOX_MAIL_DESTINATIONS"
_LATE_SECONDS: Final = 900.0
_UNROUTED_SECONDS: Final = 60.0


def destinations(settings: Settings) -> Check | list[Check]:
    """Whether the file can be used. Without one there is nothing to say, unless events wait. Connects to nobody."""
    if not settings.destinations:
        return []
    try:
        described = destinations_of(settings)
        for made in described.make().values():
            made.close()
    except ConfigurationError as error:
        return problem("destinations", str(error), f"Mend the file, or {_SETTING}. No worker starts meanwhile")
    if not described.described:
        return warning("destinations", f"{settings.destinations} has none: no event goes anywhere", "Add one")
    return ok("destinations", ", ".join(described.described))


def routing(connection: Connection[Any], settings: Settings) -> Check | list[Check]:
    """Whether a relay looks at new events."""
    waiting = unrouted(connection)
    if waiting.oldest_age_seconds is None:
        return ok("new events", "all are on their way") if settings.destinations else []
    found = f"waiting for a relay: {counted(waiting.events)}, the oldest for {duration(waiting.oldest_age_seconds)}"
    late = waiting.oldest_age_seconds > _UNROUTED_SECONDS
    brief = f"{_events(waiting.events, 'waits', 'wait')} for a relay that has {_SETTING}" if late else ""
    if not settings.destinations and not list_routes(connection):
        advice = f"Name the file that says who gets which events, in {_SETTING}, and restart relays and workers"
        return problem("new events", f"{found}. There is no file of destinations", advice, brief)
    if late:
        return problem("new events", found, f"Start a relay that has {_SETTING}, and see its log", brief)
    return ok("new events", found)


def compare_routes(connection: Connection[Any], settings: Settings) -> list[Check]:
    """Report differences between the routes table, the files of running processes and the local file."""
    files = {
        process.name: process.details[HEARTBEAT_KEY]
        for process in list_processes(connection)
        if process.idle_seconds < FRESH_SECONDS and process.details.get(HEARTBEAT_KEY)
    }
    if settings.destinations:
        with suppress(ConfigurationError):  # Reported by the check of the file.
            files["the local file"] = compute_fingerprints(destinations_of(settings).described)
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
            found, advice = "the configured route is not registered yet", "Start a relay or worker with this file"
        elif active - sources.keys():
            found = "a route that is in no destinations file is still active"
            advice = f"Restore it in the file, or run: outbox-mail events retire {name} --reason removed"
        else:
            continue
        checks.append(warning(f"route {name}", found, advice))
    return checks or [ok("routes", "the database and all destinations files agree")]


def standing(connection: Connection[Any], settings: Settings) -> list[Check]:
    """How each destination stands, and which of them the file does not name."""
    if not settings.destinations and list_routes(connection):
        return flowing(connection, settings)
    try:
        named = destinations_of(settings).described
    except ConfigurationError:
        return []  # the check of the file says so
    found = standings(connection)
    return [check for one in found for check in (_of(one) if one.destination in named else _unnamed(one))]


def flowing(connection: Connection[Any], _settings: Settings) -> list[Check]:
    """How each destination stands, for whoever has no file of them."""
    return [check for one in standings(connection) for check in _of(one)]


def _unnamed(one: Standing) -> Iterator[Check]:
    if one.waiting:
        yield problem(
            f"destination {one.destination}",
            f"the file of destinations does not name it. Events waiting: {counted(one.waiting)}",
            f"Restore it in the file. To remove it instead, run outbox-mail events retire {one.destination} "
            "--reason gone, then "
            f"outbox-mail events cancel --destination {one.destination} --reason gone",
        )


def _of(one: Standing) -> Iterator[Check]:
    name, waiting = f"destination {one.destination}", f"Events waiting: {counted(one.waiting)}"
    for_it = f", {_events(one.waiting, 'waits', 'wait')} for it" if one.waiting else ""
    if one.state is State.HELD:
        yield problem(
            name,
            f"it fails for all events ({one.reason}). {waiting}",
            "Tell whoever runs it, or mend its address or secret. They go in order when one gets through",
            f"{name} is down ({one.reason}){for_it}",
        )
    elif one.state is not State.OPEN:
        until = f" until {one.until.astimezone(UTC):%Y-%m-%d %H:%M} UTC" if one.until else ""
        how = "in maintenance" if one.state is State.MAINTENANCE else "paused"
        yield warning(
            name,
            f"{one.in_words}. {waiting}",
            f"If it is no longer needed: outbox-mail events resume destination {one.destination}",
            f"{name} is {how}{until}{for_it}",
        )
    elif (one.oldest_waiting_age_seconds or 0) > _LATE_SECONDS:
        age = duration(one.oldest_waiting_age_seconds or 0)
        yield problem(
            name,
            f"{waiting}, the oldest for {age}",
            f"See what it answers: outbox-mail events list --destination {one.destination} --status pending",
            f"{_events(one.waiting, 'waits', 'wait')} for {name}, the oldest for {age}",
        )
    elif not one.blocked_entities:
        yield ok(name, f"{one.in_words}. {waiting}")
    if one.blocked_entities:
        blocked = counted(one.blocked_entities)
        yield problem(
            name,
            f"entities whose later events wait behind one that it refused: {blocked}",
            f"See why: outbox-mail events list --destination {one.destination} --status failed. "
            "Then outbox-mail events requeue or skip",
            f"{name} refused {'an event of 1 entity' if one.blocked_entities == 1 else f'events of {blocked} entities'}"
            ", whose later ones wait",
        )


def _events(number: int, one: str, several: str) -> str:
    return f"{counted(number)} {f'event {one}' if number == 1 else f'events {several}'}"


def personal_data(connection: Connection[Any], _settings: Settings) -> list[Check]:
    """Whether events carry addresses, which every destination then keeps."""
    return [
        warning(
            "personal data",
            f"events {found.type} have an e-mail address in {found.place}",
            "Emit the person's id instead: whoever needs the address can ask for it",
        )
        for found in types_with_addresses(connection)
    ]


CHECKS: Final = (routing, compare_routes, standing, personal_data)
