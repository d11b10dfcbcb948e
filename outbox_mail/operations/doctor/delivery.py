"""Whether mail moves: who waits, who is stuck, who is at work."""

from __future__ import annotations

import re
import shlex
from datetime import UTC, datetime, timedelta
from typing import Any, Final

from psycopg import Connection

from outbox_mail.constants import DOORBELL_CHANNEL, ENDED_BY_PEOPLE, PRODUCERS_FAULT, SHARES_BROKER, WAITS_FOR_BROKER
from outbox_mail.errors import ErrorClass
from outbox_mail.mail.outbox import MAIL
from outbox_mail.operations.doctor.finding import Check, duration, ok, problem, warning
from outbox_mail.operations.formatting import counted
from outbox_mail.operations.holds.pause_resume import Hold, list_holds, unnamed
from outbox_mail.operations.holds.scope import Scope
from outbox_mail.operations.messages.ordering import first_before
from outbox_mail.operations.status.processes import KINDS, health
from outbox_mail.operations.status.throughput import lately
from outbox_mail.outbox.claim_conditions import in_force
from outbox_mail.outbox.records import Outbox
from outbox_mail.outbox.stats.queue_counts import ages, late, longest_in_line, parked
from outbox_mail.outbox.status import Status
from outbox_mail.settings import Settings

LATE_SECONDS: Final = 120.0
_LONG_IN_LINE_SECONDS: Final = 3600.0
_NOTIFY_SECONDS: Final = 3.0
_FEW_SENT: Final = 10
_SLOW_SECONDS: Final = 2.0
_SLOWER: Final = 3
"""A provider is slow when it takes so many times as long as usual."""
_FEW_TRIES: Final = 3
_FEW_FAILURES: Final = 10
_MOST_FAILURES: Final = 10_000
_SENT_FOR_EACH_FAILURE: Final = 19
"""With more than a few, one of twenty messages that end may be FAILED; the alert has the same bounds."""
_WITHOUT: Final = {
    "relay": "no message reaches a worker",
    "worker": "nothing is sent",
    "beat": "stuck messages are not freed and old ones not removed",
}


def oldest(connection: Connection[Any], settings: Settings) -> Check:
    """How long the oldest due message has waited: the one number that matters."""
    waited = ages(connection, MAIL).oldest_due_pending_seconds
    if waited is None:
        return ok("oldest due PENDING", "nothing is due")
    if waited > LATE_SECONDS:
        rows = late(connection, MAIL, seconds=LATE_SECONDS)
        brief = f"{mails(rows, 'is', 'are')} late, the oldest by {duration(waited)}"
        if limited := _limited_by(connection, rows):
            return problem(
                "oldest due PENDING",
                f"has waited for {duration(waited)}, and most of what is late for the limit of {limited}",
                f"More workers don't help. If {limited} takes more, raise its rate_per_second or concurrency in "
                "the file that OUTBOX_MAIL_PROVIDERS names",
                f"{brief}, and most wait for the limit of {limited}",
            )
        again = settings.republish_seconds
        killed = (
            f"a killed worker had it, and it goes out again after {duration(again)}; or " if waited <= again else ""
        )
        return problem(
            "oldest due PENDING",
            f"has waited for {duration(waited)}",
            f"Look at the other findings here. If all are well, {killed}the workers can't keep up: start more of them",
            brief,
        )
    return ok("oldest due PENDING", f"has waited for {duration(waited)}")


def _limited_by(connection: Connection[Any], late_rows: int) -> str | None:
    """The provider or recipient domain for whose limit most of the late mail waits."""
    limits = dict(connection.execute(f"SELECT id, value FROM {MAIL.holds} WHERE kind = 'pace'").fetchall())
    waiting = parked(connection, MAIL, list(limits))
    return next((limits[id_] for id_, rows in waiting.items() if 2 * rows > late_rows), None)


def stuck(connection: Connection[Any], settings: Settings) -> Check:
    """Whether claims outlive their lease: the reaper is not at work then."""
    age = ages(connection, MAIL).oldest_sending_seconds
    bound = settings.lease_seconds + 2 * settings.reap_interval_seconds
    if age is None:
        return ok("SENDING", "nothing is being sent")
    if age > bound:
        return problem(
            "SENDING",
            f"the oldest claim is {duration(age)} old, its lease is {settings.lease_seconds:g} s",
            "The reaper does not run: see that outbox-mail beat and a worker for its queue are up, or outbox-mail run",
            "nobody frees what a worker left behind",
        )
    return ok("SENDING", f"the oldest claim is {duration(age)} old")


def in_line(connection: Connection[Any], _settings: Settings) -> Check:
    """Whether mail waits for long for its turn in an ordering key: then it is not late by itself."""
    waiting = longest_in_line(connection, MAIL)
    first = None
    if waiting and waiting.seconds > _LONG_IN_LINE_SECONDS:
        first = first_before(connection, MAIL, waiting.id, waiting.ordering_key)
    if waiting is None or first is None:
        return ok("ordering keys", "no mail waits for long behind another")
    waited = duration(waiting.seconds)
    return warning(
        "ordering keys",
        f"{waiting.id} has waited for {waited} behind {first.id}, which is {first.in_words}",
        f"See what that one waits for: outbox-mail show {first.id}. If the others must not wait for it: "
        f'outbox-mail cancel {first.id} --reason "…". If it has gone out meanwhile, too many mails share the key, '
        "whose mails go one after another: give each customer or order a key of its own",
        f"mail has waited for {waited} behind an earlier one of its ordering key",
    )


def processes(connection: Connection[Any], settings: Settings) -> list[Check]:
    """Whether each kind of process makes progress."""
    state = health(connection, stale_seconds=settings.health_stale_seconds)
    instead = "" if any((*state.alive.values(), *state.stale.values())) else ", or outbox-mail run for all three"
    found = []
    for kind in KINDS:
        alive, stale = state.alive.get(kind, ()), state.stale.get(kind, ())
        if alive:
            found.append(
                ok(kind, f"{len(alive)} at work, the last progress {duration(min(p.idle_seconds for p in alive))} ago")
            )
        elif stale:
            last = min(stale, key=lambda process: process.idle_seconds)
            found.append(
                problem(
                    kind,
                    f"{last.name} made no progress for {duration(last.idle_seconds)}: {_WITHOUT[kind]}",
                    f"See its log; start it again ({state.command(last)})",
                    f"no {kind} is at work",
                )
            )
        else:
            found.append(
                problem(
                    kind,
                    f"none has reported: {_WITHOUT[kind]}",
                    f"Start it: outbox-mail {kind}{instead}",
                    f"no {kind} is at work",
                )
            )
    if any(SHARES_BROKER in relay.details for relay in state.alive["relay"]):
        found.append(
            problem(
                "Redis",
                "another installation uses this Redis database, and each takes what the other publishes",
                "Give each its own, as in redis://HOST/1: OUTBOX_MAIL_BROKER_URL. No mail is lost meanwhile, but late",
                "another installation uses this one's Redis database",
            )
        )
    waiting = [kind for kind, alive in state.alive.items() if alive and {p.doing for p in alive} == {WAITS_FOR_BROKER}]
    if waiting:
        found.append(
            problem(
                "publishing",
                f"{' and '.join(waiting)} can't reach Redis, or it refuses",
                "Start Redis or mend OUTBOX_MAIL_BROKER_URL. No mail is lost meanwhile; it waits in the table",
                "Redis takes no tasks",
            )
        )
    return found


def holds(connection: Connection[Any], _settings: Settings) -> list[Check]:
    """What is paused, and which providers fail."""
    active = [hold for hold in list_holds(connection) if hold.active]
    maintained = {hold.value for hold in active if hold.scope == Scope.PROVIDER and _is_maintenance(hold)}
    failing = [hold for hold in active if hold.kind == "breaker" and hold.value not in maintained]
    paused = [hold for hold in active if hold.kind != "breaker"]
    waiting = parked(connection, MAIL, [hold.id for hold in active])
    found = []
    if failing:
        told = "; ".join(f"{hold.value} fails ({hold.error_code}: {hold.reason})" for hold in failing)
        advice = ". ".join(dict.fromkeys(_mending(hold) for hold in failing))
        after = (
            "Its mail waits or goes by another, and comes back when one gets through; to try now: outbox-mail resume"
        )
        brief = "; ".join(
            f"provider {hold.value} is down ({hold.error_code}){_for_it(waiting[hold.id])}" for hold in failing
        )
        found.append(problem("holds", told, f"{advice}. {after} provider {failing[0].value}", brief))
    if paused:
        listed = "; ".join(
            f"{hold.scope} {hold.value}".strip() + f" by {hold.held_by}: {hold.reason}" for hold in paused[:5]
        )
        forgotten = [hold for hold in paused if _is_forgotten(hold) and waiting[hold.id]]
        tell = problem if forgotten else warning
        found.append(
            tell(
                "holds",
                f"{len(paused)} in force: {listed}",
                ("Mail has waited for long, and nothing else ends this. " if forgotten else "")
                + f"When it is no longer needed: outbox-mail resume {_target((forgotten or paused)[0])}",
                "; ".join(f"{standing(unnamed(hold, MAIL), MAIL)}{_for_it(waiting[hold.id])}" for hold in paused),
            )
        )
    return found or [ok("holds", "none in force")]


def in_vain(connection: Connection[Any], _settings: Settings) -> list[Check]:
    """Whether a provider takes nothing at all: a hold on it comes when enough mails have met that."""
    found = connection.execute(
        f"""SELECT m.provider, sum(m.retried) FROM outbox_minutes m
            WHERE m.channel = '{MAIL.name}' AND m.provider <> '' AND m.at > now() - interval '2 min'
                AND NOT EXISTS (SELECT FROM {MAIL.holds} h WHERE h.scope = 'provider' AND h.value = m.provider
                    AND h.kind <> 'pace' AND {in_force("h")})
            GROUP BY 1 HAVING sum(m.sent) = 0 AND sum(m.retried) >= {_FEW_TRIES} ORDER BY 1"""
    ).fetchall()
    return [
        warning(
            f"tries by {provider}",
            f"{tries} failed within two minutes, and no mail got through",
            "See what it answers: outbox-mail list --status pending, then outbox-mail show ID",
            f"provider {provider} took no mail within two minutes, and {tries} tries failed",
        )
        for provider, tries in found
    ]


def mails(number: int, one: str = "", several: str = "") -> str:
    """So many, with the verb that goes with it."""
    return f"{counted(number)} {'mail' if number == 1 else 'mails'} {one if number == 1 else several}".strip()


def _for_it(number: int) -> str:
    return f", {mails(number, 'waits', 'wait')} for it" if number else ""


def standing(hold: Hold, outbox: Outbox) -> str:
    """What a person holds back, and until when."""
    until = f" until {hold.until.astimezone(UTC):%Y-%m-%d %H:%M} UTC" if hold.until else ""
    how = "in maintenance" if _is_maintenance(hold) else "paused"
    if hold.scope == Scope.ALL:
        return f"everything is {how}{until}"
    named = outbox.route if outbox.route and hold.scope == Scope.PROVIDER else hold.scope.replace("_", " ")
    return f"{named} {hold.value} is {how}{until}"


def _target(hold: Hold) -> str:
    """As a command takes it, but for a value that may be somebody's address."""
    value = shlex.quote(hold.value) if unnamed(hold, MAIL).value == hold.value else "VALUE"
    return hold.scope if hold.scope == Scope.ALL else f"{hold.scope} {value}"


def _is_forgotten(hold: Hold) -> bool:
    """Nobody said when it ends, and it lasts for longer than such a thing does; the alerts have the same bounds."""
    hours = 4 if _is_maintenance(hold) else 1
    since = hold.starts_at or hold.created_at
    return hold.until is None and datetime.now(UTC) - since > timedelta(hours=hours)


def _is_maintenance(hold: Hold) -> bool:
    return hold.kind == "maintenance" or hold.reason.lower().startswith("maintenance")


def _mending(hold: Hold) -> str:
    """Who can end the failure of a provider, and how."""
    if hold.error_class == ErrorClass.OPERATOR:
        return "Mend its key, domain or address, and restart the workers if a setting changed"
    if (hold.error_code or "").endswith("_connect_failed"):
        return "See that its host and port in the settings are right, and that it can be reached from the workers"
    return "See the provider's status page, and whether your account there has reached a limit"


def failures(connection: Connection[Any], _settings: Settings) -> Check:
    """Whether more messages ended FAILED of late than some wrong addresses explain."""
    by_code = dict(
        connection.execute(
            f"""SELECT m.error_code, count(*) FROM (SELECT error_code FROM {MAIL.table}
                    WHERE status = '{Status.FAILED}' AND failed_at > now() - interval '1 hour'
                        AND error_code <> ALL (%s)
                    ORDER BY failed_at DESC LIMIT {_MOST_FAILURES}) m
                GROUP BY 1 ORDER BY 2 DESC, 1""",
            [list(ENDED_BY_PEOPLE)],
        ).fetchall()
    )
    failed = sum(by_code.values())
    over = "over " if failed == _MOST_FAILURES else ""
    if not failed:
        return ok("FAILED", "none within an hour")
    ((sent,),) = connection.execute(
        f"""SELECT count(*) FROM (SELECT FROM {MAIL.table}
            WHERE status = '{Status.SENT}' AND sent_at > now() - interval '1 hour' LIMIT %s) m""",
        [failed * _SENT_FOR_EACH_FAILURE],
    ).fetchall()
    found = f"{over}{failed} within an hour: {', '.join(f'{code} ({rows})' for code, rows in by_code.items())}"
    brief = f"{over}{mails(failed)} failed within an hour"
    if failed <= _FEW_FAILURES or sent >= failed * _SENT_FOR_EACH_FAILURE:
        return ok("FAILED", found, brief)
    code = next(iter(by_code))
    mend = "Mend it, and send them again"
    if re.match(PRODUCERS_FAULT, code):
        mend = "The application has to ask again. If the template is at fault, mend it, and send them again"
    return problem(
        "FAILED",
        found,
        f"See why: outbox-mail list --status failed --error-code {code}, then outbox-mail show ID. "
        f"{mend}: outbox-mail requeue --error-code {code} --failed-since 1h --reason mended",
        f"{brief}, most of them {code}",
    )


def speed(connection: Connection[Any], settings: Settings) -> list[Check]:
    """Whether a provider takes much longer than it did: then mail is slow, whatever else is well."""
    found = []
    recent = lately(connection)
    for one in recent:
        took, usually = one.send_seconds or 0.0, one.usually_send_seconds
        if one.sent < _FEW_SENT or took < _SLOW_SECONDS or (usually is not None and took < _SLOWER * usually):
            continue
        as_usual = f", usually {usually:.1f} s" if usually is not None else ""
        found.append(
            warning(
                f"speed of {one.provider}",
                f"{took:.1f} s for each mail{as_usual}",
                "See its status page. If mail piles up meanwhile, raise OUTBOX_MAIL_WORKER_CONCURRENCY",
                f"provider {one.provider} takes {took:.1f} s for each mail{as_usual}",
            )
        )
    usually = max((one.usually_send_seconds or 0.0 for one in recent), default=0.0)
    return found or _under_way(connection, settings, usually)


def _under_way(connection: Connection[Any], settings: Settings, usually: float) -> list[Check]:
    """Whether mail waits behind mail that is being sent: of a slow answer no average tells before it has come."""
    [(lasts,)] = connection.execute(
        f"""SELECT percentile_cont(0.5) WITHIN GROUP (ORDER BY extract(epoch FROM now() - m.locked_at))
            FROM {MAIL.table} m
            WHERE m.status = '{Status.SENDING}' AND m.locked_at > now() - make_interval(secs => %s)""",
        [settings.lease_seconds],
    ).fetchall()
    if lasts is None or lasts < max(_SLOW_SECONDS, _SLOWER * usually):
        return []
    if (ages(connection, MAIL).oldest_due_pending_seconds or 0.0) < lasts:
        return []
    return [
        warning(
            "speed",
            f"the mails that are being sent have taken {lasts:.1f} s so far, and others wait for them",
            "See whether the provider answers slowly. If it does, raise OUTBOX_MAIL_WORKER_CONCURRENCY",
            f"mail waits for mails that have taken {lasts:.1f} s so far",
        )
    ]


def listen(connection: Connection[Any], settings: Settings) -> Check:
    """Whether a notification comes back to the connection that asked for it; through a transaction pooler none does."""
    if settings.transaction_pooler or not settings.relay_listen:
        return ok("LISTEN", f"not used; the relay polls every {settings.relay_poll_seconds:g} s")
    channel = f"{DOORBELL_CHANNEL}_doctor"
    connection.execute(f"LISTEN {channel}")
    connection.execute(f"NOTIFY {channel}")
    heard = any(connection.notifies(timeout=_NOTIFY_SECONDS, stop_after=1))
    connection.execute(f"UNLISTEN {channel}")
    if heard:
        return ok("LISTEN", "a notification came back")
    return problem(
        "LISTEN",
        "a notification did not come back: this is a transaction pooler",
        "Set OUTBOX_MAIL_TRANSACTION_POOLER=true; the relay then polls, and no statement is prepared",
    )


CHECKS: Final = (processes, holds, in_vain, speed, oldest, stuck, in_line, failures)
"""Causes first: the sentence on whether all flows has this order, too."""
