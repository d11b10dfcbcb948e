"""The command status: how the outbox stands, once or for as long as somebody watches."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from outbox_mail.cli import options
from outbox_mail.cli.output import STYLES, ago, console, fields, print_json, table, text, when
from outbox_mail.cli.parsing import ANSWER_SECONDS, channel, database
from outbox_mail.errors import ConfigurationError, OutboxMailError
from outbox_mail.operations.formatting import counted, number, pending
from outbox_mail.outbox.status import Status

if TYPE_CHECKING:
    from rich.console import RenderableType

    from outbox_mail.events.destination_status import Standing
    from outbox_mail.operations.health import Verdict
    from outbox_mail.operations.holds.pause_resume import Hold
    from outbox_mail.operations.status.overview import Overview
    from outbox_mail.operations.status.throughput import Lately
    from outbox_mail.outbox.records import Outbox

_WATCH_SECONDS: Final = 2.0


@dataclass(frozen=True, slots=True)
class _Look:
    outbox: Outbox
    verdict: Verdict
    overview: Overview
    lately: Sequence[Lately]

    def as_json(self) -> dict[str, Any]:
        return {**self.overview.as_json(), "verdict": self.verdict, "lately": self.lately}


def status(
    watch: Annotated[
        bool, typer.Option("--watch", "-w", help="Look again every 2 s, until Ctrl-C. With --json one line each time.")
    ] = False,
    json: options.Json = False,
) -> None:
    """How the outbox stands: whether everything flows, counts, the oldest that waits, failures, holds, processes.

    Cheap however large the table is. Beyond 100,000 rows of a kind the count is an estimate, marked with ~.
    """
    if not watch:
        found = _look()
        if json:
            print_json(found.as_json())
        else:
            console().print(_page(found))
        return
    try:
        _watch(json=json)
    except KeyboardInterrupt:
        return


def _watch(*, json: bool) -> None:
    from rich.live import Live

    if json:
        while True:
            print_json(_look().as_json())
            time.sleep(_WATCH_SECONDS)
    # The top is what matters where the terminal is too small for all.
    with Live(console=console(), screen=True, auto_refresh=False, vertical_overflow="crop") as live:
        while True:
            live.update(_page_or_problem(), refresh=True)
            time.sleep(_WATCH_SECONDS)


def _page_or_problem() -> RenderableType:
    """An outage is what people watch for: it must not end this."""
    import psycopg

    try:
        return _page(_look())
    except psycopg.OperationalError:
        return text(f"The database does not answer. This looks again every {_WATCH_SECONDS:g} s.", STYLES["problem"])
    except ConfigurationError:
        raise
    except OutboxMailError as error:
        return text(str(error), STYLES["problem"])


def _look() -> _Look:
    from outbox_mail.operations.health import verdict
    from outbox_mail.operations.status.overview import overview
    from outbox_mail.operations.status.throughput import lately
    from outbox_mail.settings import Settings, load_settings

    try:
        settings = load_settings()
    except ConfigurationError:
        # Those of a worker may not be at hand here, and of them only durations count.
        settings = Settings.model_construct()
    outbox = channel()
    with database(answer_seconds=ANSWER_SECONDS) as connection:
        return _Look(
            outbox, verdict(connection, settings), overview(connection, outbox), lately(connection, outbox.name)
        )


def _page(look: _Look) -> RenderableType:
    from rich.console import Group

    advice = [] if look.verdict.ok else ["What to do: outbox-mail doctor"]
    sections = _sections(look.overview, look.lately, look.outbox)
    return Group(
        text(look.verdict.sentence, STYLES[look.verdict.level]),
        *advice,
        *(line for section in sections for line in ("", section)),
    )


def _sections(found: Overview, recent: Sequence[Lately], outbox: Outbox) -> Iterator[RenderableType]:
    """Each with what it is about; what there is nothing of is left out."""
    yield _counts(found)
    if recent:
        yield _lately(recent)
    if found.destinations:
        yield _destinations(found.destinations)
    if waiting := found.unrouted_events:
        yield text(f"{counted(waiting)} {'event waits' if waiting == 1 else 'events wait'} for a relay.", "yellow")
    if found.failed_groups and outbox.route:
        groups = [(one.provider, one.kind, one.error_code, f"{one.messages:,}") for one in found.failed_groups]
        yield table((f"newest FAILED by {outbox.route}", outbox.kind, "code", "messages"), groups, right=("messages",))
    elif found.failed_by_code:
        rows = [(code, str(number)) for code, number in found.failed_by_code.items()]
        yield table(("newest FAILED by code", "messages"), rows, right=("messages",))
    planned = [hold for hold in found.holds if hold.kind == "maintenance" and not hold.active]
    if held := [hold for hold in found.holds if hold not in planned]:
        yield _holds(("held", "by", "since", "until", "reason"), held, outbox)
    if planned:
        yield _holds(("planned", "by", "from", "until", "reason"), planned, outbox)
    if not found.processes:
        yield text("No relay, worker or beat has reported.", "red")
        return
    yield table(
        ("process", "doing", "last progress", "up since"),
        [
            (process.name, process.said, f"{ago(process.idle_seconds)} ago", when(process.started_at))
            for process in found.processes
        ],
    )


def _counts(found: Overview) -> RenderableType:
    from rich.console import Group

    counts = found.counts
    return Group(
        table(
            ("status", "messages", ""),
            [
                (text(name, STYLES[name]), number(count), text(pending(counts) if name == Status.PENDING else ""))
                for name, count in counts.by_status().items()
            ],
            right=("messages",),
        ),
        fields(
            [
                ("oldest due PENDING", ago(found.oldest_due_pending_age_seconds)),
                ("oldest SENDING", ago(found.oldest_sending_age_seconds)),
            ]
        ),
    )


def _holds(headings: Sequence[str], found: Sequence[Hold], outbox: Outbox) -> RenderableType:
    scopes = {"provider": outbox.route or "provider"}

    def until(hold: Hold) -> str:
        if hold.probe_at is None:
            is_over = hold.kind == "pause" and not hold.active
            return f"{when(hold.until)}: over" if is_over else when(hold.until)
        return f"{'an event' if outbox.route else 'a mail'} gets through; next try {when(hold.probe_at)}"

    return table(
        headings,
        [
            (
                text(f"{scopes.get(hold.scope, hold.scope)} {hold.value}".strip(), "yellow" if hold.active else "dim"),
                hold.held_by,
                when(hold.starts_at or hold.created_at),
                until(hold),
                f"{hold.reason} (each {hold.repeats})" if hold.repeats else hold.reason,
            )
            for hold in found
        ],
    )


def _lately(found: Sequence[Lately]) -> RenderableType:
    from outbox_mail.constants import LATELY_MINUTES

    def told(seconds: float | None, usually: float | None) -> str:
        return ago(seconds) + (f" (usually {ago(usually)})" if seconds is not None and usually is not None else "")

    return table(
        (f"last {LATELY_MINUTES} min", "sent", "failed", "tried again", "waited, pauses included", "provider took"),
        [
            (
                one.provider or "–",
                *(f"{number:,}" for number in (one.sent, one.failed, one.retried)),
                told(one.waited_seconds, one.usually_waited_seconds),
                told(one.send_seconds, one.usually_send_seconds),
            )
            for one in found
            if one.provider or one.failed
        ],
        right=("sent", "failed", "tried again"),
    )


def _destinations(found: Sequence[Standing]) -> RenderableType:
    return table(
        ("destination", "standing", "events waiting", "oldest", "blocked entities", "last taken"),
        [
            (
                one.destination,
                text(one.in_words, "green" if one.state == "open" else "yellow"),
                counted(one.waiting),
                ago(one.oldest_waiting_age_seconds),
                text(counted(one.blocked_entities), "red" if one.blocked_entities else ""),
                when(one.accepted_at),
            )
            for one in found
        ],
        right=("events waiting", "blocked entities"),
    )
