"""The failures page and bulk actions on search results."""

from datetime import UTC, datetime

from starlette.responses import Response
from starlette.routing import Route

from outbox_mail.console.bulk_jobs import BulkJob, BulkSelection, pack_ids
from outbox_mail.console.holds import describe_unknown_names
from outbox_mail.console.pages import Console, PageRequest
from outbox_mail.console.search_filters import (
    CANCELLED,
    NO_PROVIDER,
    PERIODS,
    build_filter,
    build_list_filter,
    describe_search,
    read_bulk_action_filters,
)
from outbox_mail.constants import DISMISSED_CODES, PARTLY_SENT_CODE
from outbox_mail.errors import NotFoundError, UsageError
from outbox_mail.mail.outbox import MAIL
from outbox_mail.operations.actor_validation import validate_reason
from outbox_mail.operations.auth.console_roles import Role
from outbox_mail.operations.close_matches import list_filter_values
from outbox_mail.operations.messages.action_registry import get_action, list_actions
from outbox_mail.operations.messages.actions import describe_requeueable_messages, find_requeueable_messages
from outbox_mail.operations.messages.eligibility import (
    find_eligible_messages,
    get_excluded_error_codes,
    group_eligible_messages,
)
from outbox_mail.operations.messages.selection import describe_unindexed_subjects, explain_empty_selection
from outbox_mail.operations.search_terms import SUBJECT_NOTICE
from outbox_mail.operations.status.failure_labels import find_latest_failures, read_failure_labels
from outbox_mail.operations.status.overview import DeadLetterGroup, PartlySentGroup
from outbox_mail.outbox.status import Status


def build_routes(console: Console) -> list[Route]:
    """Return the routes for failures and bulk actions."""
    return [
        console.build_route("/failures", _show_failures),
        console.build_route("/act", _show_confirmation, needs=Role.OPERATOR),
        console.build_route("/act", _start_job, needs=Role.OPERATOR, methods=["POST"], form_view=_show_confirmation),
        console.build_route("/runs/{name}", _show_progress, needs=Role.OPERATOR),
        console.build_route("/runs/{name}", _stop_job, needs=Role.OPERATOR, methods=["POST"]),
    ]


def _show_failures(request: PageRequest) -> Response:
    state = request.console.read()
    latest, labels = {}, {}
    failed = [group for group in state.overview.failed_groups if group.error_code not in DISMISSED_CODES]
    if failed and request.auth.user.role.includes(Role.SUPPORT):
        with request.console.database.connection() as connection:
            latest = find_latest_failures(connection, MAIL, failed)
            labels = read_failure_labels(connection, MAIL, list(latest.values()))
    return request.render_page(
        "failures.html",
        latest=latest,
        labels=labels,
        overview=state.overview,
        troubled=state.verdict.troubled_destinations,
        groups=[(group, _build_search_query(group)) for group in state.overview.failed_groups],
        partly_sent=[(group, _build_partly_sent_query(group)) for group in state.overview.partly_sent_groups],
    )


def _build_partly_sent_query(group: PartlySentGroup) -> dict[str, str]:
    return {
        "status": Status.SENT.value,
        "template": group.kind,
        "error_code": PARTLY_SENT_CODE,
        "provider": group.provider or NO_PROVIDER,
    }


def _build_search_query(group: DeadLetterGroup) -> dict[str, str]:
    """Return the query parameters that search for a group of failed messages.

    The search covers the shortest period that includes the whole group, so that older rows are not scanned.
    """
    fields = {
        "status": CANCELLED if group.error_code == "cancelled" else Status.FAILED.value,
        "template": group.kind,
        "error_code": group.error_code,
        "provider": group.provider or NO_PROVIDER,
    }
    age = (datetime.now(UTC) - group.first_failed_at) * 1.1
    period = next((name for name, (_, length) in PERIODS.items() if age < length), None)
    return fields | {"since": period} if period else fields


def _show_confirmation(request: PageRequest) -> Response:
    """Render the confirmation page for a bulk action without changing anything."""
    fields = read_bulk_action_filters(request)
    criteria = build_filter(fields).allow_partial_recipients()
    listed = build_list_filter(fields).allow_partial_recipients()
    channel = criteria.outbox.name
    offered = [one for one in list_actions(channel) if criteria.status in {None, one.status}]
    default = (offered or list_actions(channel))[0]
    action = get_action(request.form.get("action") or request.query.get("action", default.name), channel)
    description = describe_search(fields | {"status": action.status.value})
    with request.console.database.connection() as connection:
        subject_warning = describe_unindexed_subjects(connection, action, listed)
        ids = find_eligible_messages(connection, action, listed)
        found = group_eligible_messages(connection, action, ids)
        labels = read_failure_labels(connection, MAIL, [group.example for group in found])
        requeueable = find_requeueable_messages(connection, action, listed.outbox, listed)
        explanation = unknown_names = ""
        if not ids:
            explanation = explain_empty_selection(connection, action, listed)
            unknown_names = describe_unknown_names(request, connection, listed.outbox, list_filter_values(listed))
    return request.render_page(
        "act.html",
        action=action,
        summary=action.get_help(channel).partition("\n\n")[0],
        actions=offered,
        listed_status=criteria.status,
        excluded_codes=get_excluded_error_codes(action, criteria),
        query={name: value for name, value in request.query.items() if name not in {"action", "told"}},
        since=fields.get("since", ""),
        words=description,
        periods={name: period[0] for name, period in PERIODS.items()},
        total=len(ids),
        counted=request.console.counted.put(
            BulkSelection(action, description, criteria, pack_ids(ids), subject_warning)
        ),
        groups=found,
        labels=labels,
        requeue_warning=describe_requeueable_messages(requeueable, listed.outbox),
        unknown_names=unknown_names,
        explanation=explanation,
        subject_warning=subject_warning,
        subject_notice=SUBJECT_NOTICE if listed.subject else "",
    )


def _start_job(request: PageRequest) -> Response:
    form, runs = request.form, request.console.runs
    action = get_action(form.get("action", ""))
    reason, rate = validate_reason(form.get("reason", "")), _parse_rate(form.get("rate", ""))
    selection = request.console.counted.pop(form.get("counted", ""))
    if selection is None or selection.action is not action:
        raise NotFoundError(
            "This confirmation has expired or was already used. Check the updated number of messages, "
            "then confirm again"
        )
    run = BulkJob(
        action=action,
        about=selection.description,
        criteria=selection.criteria,
        ids=selection.ids,
        by=request.auth.user.name,
        reason=reason,
        rate=rate if action.resumes_delivery else None,
        trial="trial" in form and action.resumes_delivery,
        warning=selection.warning,
    )
    return request.redirect(f"/runs/{runs.start(run)}")


def _parse_rate(text: str) -> float | None:
    try:
        rate = float(text) if text.strip() else None
    except ValueError:
        rate = 0.0
    if rate is not None and not 0.01 <= rate <= 100_000:
        raise UsageError("rate", "must be between 0.01 and 100,000 messages per second", "Leave it empty for no limit")
    return rate


def _show_progress(request: PageRequest) -> Response:
    return request.render_page("run.html", run=_get_job(request))


def _stop_job(request: PageRequest) -> Response:
    _get_job(request).stopped.set()
    return request.redirect(request.url)


def _get_job(request: PageRequest) -> BulkJob:
    found = request.console.runs.find(request.path["name"])
    if found is None:
        raise NotFoundError("This job is no longer available. See the audit log for its result")
    return found
