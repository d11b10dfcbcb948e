"""Failures by their cause, and acting on all messages of a search."""

from __future__ import annotations

from datetime import UTC, datetime

from starlette.responses import Response
from starlette.routing import Route

from outbox_mail.console.bulk_jobs import Run, Selection
from outbox_mail.console.messages import ACTIONS, action_of
from outbox_mail.console.pages import Console, Question
from outbox_mail.console.search_filters import NO_PROVIDER, PERIODS, filter_of, in_words, read_strictly
from outbox_mail.errors import NotFoundError, UsageError
from outbox_mail.operations.auth.console_roles import Role
from outbox_mail.operations.messages.actions import (
    CANCEL,
    DISMISSED_CODES,
    MAX_AT_ONCE,
    REQUEUE,
    find,
    get_excluded_codes,
    groups,
    why,
)
from outbox_mail.operations.status.overview import DeadLetters
from outbox_mail.outbox.status import Status


def routes(console: Console) -> list[Route]:
    """Its pages."""
    return [
        console.route("/failures", _failures),
        console.route("/act", _dry_run, needs=Role.OPERATOR),
        console.route("/act", _start, needs=Role.OPERATOR, methods=["POST"], form_on=_dry_run),
        console.route("/runs/{name}", _progress, needs=Role.OPERATOR),
        console.route("/runs/{name}", _stop, needs=Role.OPERATOR, methods=["POST"]),
    ]


def _failures(question: Question) -> Response:
    found = question.console.read().overview.failed_groups
    return question.page(
        "failures.html",
        groups=[(group, _link(group)) for group in found if group.error_code not in DISMISSED_CODES],
        decided=sum(group.messages for group in found if group.error_code in DISMISSED_CODES),
    )


def _link(group: DeadLetters) -> dict[str, str]:
    """The search for these. Its period spares the database the dead letters of other months."""
    fields = {
        "status": Status.FAILED.value,
        "template": group.kind,
        "error_code": group.error_code,
        "provider": group.provider or NO_PROVIDER,
    }
    age = (datetime.now(UTC) - group.first_failed_at) * 1.1
    period = next((name for name, (_, length) in PERIODS.items() if age < length), None)
    return fields | {"since": period} if period else fields


def _dry_run(question: Question) -> Response:
    """What would be done, and to how many. Nothing is."""
    fields = read_strictly(question)
    wanted = filter_of(fields)
    default = CANCEL if wanted.status is Status.PENDING else REQUEUE
    action = action_of(question.form.get("action") or question.query.get("action", default.name))
    description = in_words(fields | {"status": action.status.value})
    with question.console.database.connection() as connection:
        ids = find(connection, action, wanted, limit=MAX_AT_ONCE)
        found = groups(connection, action, ids)
    return question.page(
        "act.html",
        action=action,
        actions=[one for one in ACTIONS.values() if wanted.status in {None, one.status}],
        listed_status=wanted.status,
        excluded_codes=get_excluded_codes(action, wanted),
        query={name: value for name, value in question.query.items() if name not in {"action", "told"}},
        since=fields.get("since", ""),
        words=description,
        periods={name: period[0] for name, period in PERIODS.items()},
        total=len(ids),
        counted=question.console.counted.keep(Selection(action, description, wanted, ids)),
        groups=found,
        most=MAX_AT_ONCE,
    )


def _start(question: Question) -> Response:
    form, runs = question.form, question.console.runs
    action = action_of(form.get("action", ""))
    reason, rate = why(form.get("reason", "")), _rate(form.get("rate", ""))
    selection = question.console.counted.pop(form.get("counted", ""))
    if selection is None or selection.action is not action:
        raise NotFoundError("This confirmation has expired or was already used. Check the new count before you confirm")
    run = Run(
        action=action,
        about=selection.description,
        wanted=selection.wanted,
        ids=selection.ids,
        by=question.asked.user.name,
        reason=reason,
        rate=rate,
        trial="trial" in form and action is REQUEUE,
    )
    return question.go_to(f"/runs/{runs.start(run)}")


def _rate(text: str) -> float | None:
    try:
        rate = float(text) if text.strip() else None
    except ValueError:
        rate = 0.0
    if rate is not None and not 0.01 <= rate <= 100_000:
        raise UsageError("rate", "it is no number of messages a second", "Write 20, or nothing for no limit")
    return rate


def _progress(question: Question) -> Response:
    return question.page("run.html", run=_run(question))


def _stop(question: Question) -> Response:
    _run(question).stopped.set()
    return question.go_to(question.url)


def _run(question: Question) -> Run:
    found = question.console.runs.kept.find(question.path["name"])
    if found is None:
        raise NotFoundError("This work is not known any more. The journal has what was done")
    return found
