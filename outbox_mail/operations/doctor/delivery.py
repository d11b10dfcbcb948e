"""Check for emails that are late, stuck or failing. ``CHECKS`` lists all the checks of email delivery."""

from __future__ import annotations

import re
from typing import Any, Final

from psycopg import Connection

from outbox_mail.constants import (
    DISMISSED_CODES,
    PRODUCER_ERROR_PATTERN,
    TEMPLATE_ERROR_PATTERN,
    UPKEEP_QUEUE,
    Priority,
)
from outbox_mail.errors import WAITING_FOR_TEMPLATE, ErrorClass
from outbox_mail.mail.outbox import MAIL
from outbox_mail.operations.doctor.finding import (
    CheckResult,
    Topic,
    format_duration,
    report_ok,
    report_problem,
    report_warning,
)
from outbox_mail.operations.doctor.processes import check_account_setting, check_processes, check_workers
from outbox_mail.operations.doctor.providers import (
    check_failing_providers,
    check_holds,
    check_latency,
    describe_learned_limit,
    get_learned_limit_advice,
)
from outbox_mail.operations.doctor.shared_entities import check_shared_entities
from outbox_mail.operations.doctor.urgent_email import check_urgent_email
from outbox_mail.operations.formatting import format_backlog_time, format_capped_count
from outbox_mail.operations.messages.ordering import find_blocking_message
from outbox_mail.operations.status.processes import read_process_health
from outbox_mail.outbox.accounts import IS_ACCOUNT_HOLD
from outbox_mail.outbox.holds.kinds import IS_THROTTLE
from outbox_mail.outbox.holds.parking import find_backlogs
from outbox_mail.outbox.process_registry import PROVIDERS
from outbox_mail.outbox.stats.accounts import USED_OWN_PROVIDER
from outbox_mail.outbox.stats.provider_limits import ProviderLimit, list_limits, measure_backlogs, measure_throughputs
from outbox_mail.outbox.stats.queue_counts import (
    count_messages_by_hold,
    count_overdue,
    find_longest_blocked_message,
    measure_queue_ages,
)
from outbox_mail.outbox.status import Status
from outbox_mail.settings import Settings

LATE_SECONDS: Final = 120.0
_MAX_BULK_SECONDS: Final = 86_400.0
"""The longest time that bulk email may take at a learned limit before it counts as late."""
_MAX_BLOCKED_SECONDS: Final = 3600.0
_TOLERATED_FAILURES: Final = 10
_MAX_COUNTED_FAILURES: Final = 10_000
_MIN_SENT_PER_FAILURE: Final = 19
"""The ratio of sent to failed emails below which a problem is reported. It corresponds to a 5% failure rate."""
_SAMPLE_ROWS: Final = 100
_MAX_TEMPLATE_NAMES: Final = 3
_SELECT: Final = f"SELECT m.template, m.error_code FROM {MAIL.table} m"
_PENDING: Final = f"m.status = '{Status.PENDING}' AND m.priority = p.priority"
# No index covers the code, but such an email is always about to be published or was just published.
_POSTPONED_SAMPLE_SQL: Final = f"""
    unnest(%s::smallint[]) p (priority) CROSS JOIN LATERAL (
        ({_SELECT} WHERE {_PENDING} AND m.published_at IS NULL AND m.hold_id IS NULL
            AND m.due_at < now() + interval '2 min' ORDER BY m.due_at DESC LIMIT {_SAMPLE_ROWS})
        UNION ALL
        ({_SELECT} WHERE {_PENDING} AND m.published_at IS NOT NULL
            ORDER BY m.published_at DESC LIMIT {_SAMPLE_ROWS})) w"""
_WAITING_TEMPLATES_SQL: Final = f"""
    SELECT DISTINCT w.template FROM {_POSTPONED_SAMPLE_SQL}
    WHERE w.error_code = '{WAITING_FOR_TEMPLATE}' ORDER BY 1 LIMIT {_MAX_TEMPLATE_NAMES}"""


def check_oldest_pending(connection: Connection[Any], settings: Settings) -> CheckResult:
    """Report a problem if no worker can send the emails that are due, or one has waited for over two minutes."""
    name = "oldest due PENDING"
    waited = measure_queue_ages(connection, MAIL).oldest_due_pending_seconds
    if waited is None:
        return report_ok(name, "no email is due")
    details = f"has waited for {format_duration(waited)}"
    workers = read_process_health(connection, stale_seconds=settings.health_stale_seconds).alive["worker"]
    if workers and all(worker.details.get(PROVIDERS) == [] for worker in workers):
        return report_problem(
            name,
            f"{details}; the running workers deliver events only",
            "Start a worker with OUTBOX_MAIL_PROVIDER_URL or OUTBOX_MAIL_PROVIDERS set",
            "email is waiting, but no running worker has an email provider",
        ).about(Topic.PROCESSES)
    if waited <= LATE_SECONDS:
        return report_ok(name, details)
    rows = count_overdue(connection, MAIL, seconds=LATE_SECONDS)
    brief = f"{format_email_count(rows, 'is', 'are')} late, the oldest by {format_duration(waited)}"
    learned = _find_learned_limit_bottleneck(connection, rows)
    if learned is not None:
        cause = f"{learned.provider} {describe_learned_limit(learned)}"
        if learned.backlog_seconds is not None:
            cause += f", so the backlog will take {format_backlog_time(learned)}"
        if _is_bulk_email_draining(connection, learned, waited):
            return report_ok(name, f"{details}; {cause}", cause)
        details += f"; {cause}"
        brief += f"; {cause}"
        advice = (
            f"{get_learned_limit_advice(learned)}, or add a provider. "
            "Enqueue newsletters with bulk priority, so that other email goes first"
        )
    elif limited := _find_rate_limit_bottleneck(connection, rows):
        details += f"; most late emails wait for capacity at {limited}"
        brief += f", mostly waiting for capacity at {limited}"
        advice = (
            f"If {limited} has a rate_per_second or concurrency in the providers file (OUTBOX_MAIL_PROVIDERS), raise "
            "it as far as the provider allows. Otherwise, start more workers"
        )
    elif 2 * _count_backlogged_emails(connection) > rows:
        details += "; most late emails were delayed by a hold or a limit"
        advice = (
            "Check the other findings. If they are all OK, the backlog is being sent as fast as the workers and "
            "the limits in the providers file (OUTBOX_MAIL_PROVIDERS) allow"
        )
    else:
        advice = "Check the other findings. If they are all OK, the workers cannot keep up: start more of them"
    return report_problem(name, details, advice, brief).about(Topic.WAITING_EMAIL)


def _find_learned_limit_bottleneck(connection: Connection[Any], late_rows: int) -> ProviderLimit | None:
    """Return the provider whose learned limit most of the late emails are waiting for, if any."""
    learned = [limit for limit in list_limits(connection, MAIL) if limit.is_learned]
    for limit in measure_backlogs(connection, MAIL, learned):
        if 2 * limit.backlog > late_rows:
            return limit
    return None


def _is_bulk_email_draining(connection: Connection[Any], limit: ProviderLimit, waited_seconds: float) -> bool:
    """Return whether only bulk email is late, and the provider is accepting it fast enough."""
    if limit.backlog_seconds is None or waited_seconds + limit.backlog_seconds > _MAX_BULK_SECONDS:
        return False
    if limit.provider not in measure_throughputs(connection, MAIL):
        return False
    return count_overdue(connection, MAIL, seconds=LATE_SECONDS, lowest_priority=Priority.NORMAL) == 0


def _find_rate_limit_bottleneck(connection: Connection[Any], late_rows: int) -> str | None:
    """Return the provider or recipient domain for which most of the late emails are waiting, if any."""
    limits: dict[int, str] = dict(
        connection.execute(
            f"SELECT id, value FROM {MAIL.holds} h WHERE {IS_THROTTLE} AND NOT {IS_ACCOUNT_HOLD}"
        ).fetchall()
    )
    waiting = count_messages_by_hold(connection, MAIL, list(limits))
    for hold_id, rows in waiting.items():
        if 2 * rows > late_rows:
            return limits[hold_id]
    return None


def _count_backlogged_emails(connection: Connection[Any]) -> int:
    """Return how many emails still wait because a hold or a limit has delayed them."""
    hold_ids = list(find_backlogs(connection, MAIL))
    return sum(count_messages_by_hold(connection, MAIL, hold_ids).values())


def check_expired_claims(connection: Connection[Any], settings: Settings) -> CheckResult:
    """Report a problem if an email is still in the SENDING status well after its worker's lease has expired.

    This means that the periodic job that recovers stuck messages (the reaper) is not running.
    """
    age = measure_queue_ages(connection, MAIL).oldest_sending_seconds
    bound = settings.lease_seconds + 2 * settings.reap_interval_seconds
    if age is None:
        return report_ok("SENDING", "no email is being sent")
    if age > bound:
        state = read_process_health(connection, stale_seconds=settings.health_stale_seconds)
        remedy = "Start outbox-mail beat and a worker for the periodic jobs queue, or use outbox-mail run"
        if state.uses_application_app:
            remedy = f"Start {state.get_command_for_kind('beat')}, and check that a worker for {UPKEEP_QUEUE} is free"
        return report_problem(
            "SENDING",
            f"the oldest claim is {format_duration(age)} old, but the lease is {settings.lease_seconds:g} s",
            f"The reaper is not running, so stuck messages are not recovered. {remedy}",
            "messages stuck in SENDING are not being recovered",
        ).about(Topic.PROCESSES)
    return report_ok("SENDING", f"the oldest claim is {format_duration(age)} old")


def check_ordering_keys(connection: Connection[Any], _settings: Settings) -> CheckResult:
    """Warn if an email has waited for over an hour behind an earlier email with the same ordering key."""
    waiting = find_longest_blocked_message(connection, MAIL)
    first = None
    if waiting and waiting.seconds > _MAX_BLOCKED_SECONDS:
        first = find_blocking_message(connection, MAIL, waiting.id, waiting.ordering_key)
    if waiting is None or first is None:
        return report_ok("ordering keys", "no email has been blocked for long")
    waited = format_duration(waiting.seconds)
    return report_warning(
        "ordering keys",
        f"email {waiting.id} has waited for {waited} behind {first.id}, which is {first.description}",
        "Inspect the blocking email, and cancel it to release the others. If it has been sent by now, too many emails "
        "share one ordering key: use a separate key for each customer or order",
        f"an email has waited for {waited} behind an earlier one with the same ordering key",
    ).about(
        Topic.EMAIL,
        str(first.id),
        commands=f'Run outbox-mail show {first.id}, then outbox-mail cancel {first.id} --reason "…"',
    )


def check_operator_errors(connection: Connection[Any], _settings: Settings) -> list[CheckResult]:
    """Report emails that wait for an operator while their provider accepts other email."""
    rows = connection.execute(
        f"""SELECT m.error_code, count(*), min(m.id::text) FROM unnest(%s::smallint[]) p (priority) CROSS JOIN LATERAL (
                SELECT m.id, m.error_code, m.failure_history -> m.provider ->> 0 AS signature FROM {MAIL.table} m
                WHERE m.status = '{Status.PENDING}' AND m.published_at IS NULL AND m.hold_id IS NULL
                    AND m.priority = p.priority AND m.due_at > now() AND NOT {USED_OWN_PROVIDER}
                ORDER BY m.due_at LIMIT {_MAX_COUNTED_FAILURES}) m
            WHERE starts_with(m.signature, '{ErrorClass.OPERATOR} ' || m.error_code) GROUP BY 1 ORDER BY 1""",
        [[priority.value for priority in Priority]],
    ).fetchall()
    warnings = []
    advice = "Read the provider's response. The emails are sent once the cause is fixed"
    for code, count, example in rows:
        summary = f"{format_email_count(count, 'waits', 'wait')} for a fix to the account or From address ({code})"
        warning = report_warning(f"rejections with {code}", summary, advice, summary)
        warnings.append(warning.about(Topic.EMAIL, example, commands=f"For an example: outbox-mail show {example}"))
    return warnings


def check_waiting_for_templates(connection: Connection[Any], _settings: Settings) -> CheckResult | list[CheckResult]:
    """Warn if emails are waiting because some or all workers lack their template or its schema version."""
    rows = connection.execute(_WAITING_TEMPLATES_SQL, [[priority.value for priority in Priority]]).fetchall()
    if not rows:
        return []
    names = " or ".join(name for (name,) in rows)
    summary = f"email is waiting for a worker that has the right version of the template {names}"
    advice = "This is normal during a deploy. If it lasts, deploy the same templates to every worker"
    return report_warning("waiting for templates", summary, advice, summary).about(Topic.WAITING_EMAIL)


def check_account_lookups(connection: Connection[Any], _settings: Settings) -> list[CheckResult]:
    """Report a problem if emails are waiting because the application's account function has failed."""
    sql = f"SELECT FROM {_POSTPONED_SAMPLE_SQL} WHERE w.error_code = 'account_lookup_failed' LIMIT 1"
    if not connection.execute(sql, [[priority.value for priority in Priority]]).rowcount:
        return []
    summary = "email is waiting because the function in OUTBOX_MAIL_ACCOUNT_PROVIDER has failed"
    advice = "Search the workers' logs for account_lookup_failed. The emails are sent once the function works"
    return [report_problem("account lookups", summary, advice, summary).about(Topic.WAITING_EMAIL)]


def format_email_count(number: int, singular: str = "", plural: str = "") -> str:
    """Format a count such as "3 emails", optionally followed by a verb: "1 email is" or "3 emails are"."""
    phrase = f"email {singular}" if number == 1 else f"emails {plural}"
    return f"{format_capped_count(number)} {phrase}".strip()


def check_failures(connection: Connection[Any], _settings: Settings) -> CheckResult:
    """Report a problem if more than 10 emails failed in the last hour and the failure rate is above 5%.

    Below that threshold, warn about failures caused by a template or by the application, because they will recur.
    Failures at an account's own provider are left out.
    """
    by_code = dict(
        connection.execute(
            f"""SELECT m.error_code, count(*) FROM (SELECT error_code FROM {MAIL.table} m
                    WHERE status = '{Status.FAILED}' AND failed_at > now() - interval '1 hour'
                        AND error_code <> ALL (%s) AND NOT {USED_OWN_PROVIDER}
                    ORDER BY failed_at DESC LIMIT {_MAX_COUNTED_FAILURES}) m
                GROUP BY 1 ORDER BY 2 DESC, 1""",
            [list(DISMISSED_CODES)],
        ).fetchall()
    )
    failed = sum(by_code.values())
    over = "over " if failed == _MAX_COUNTED_FAILURES else ""
    if not failed:
        return report_ok("FAILED", "no email failed in the last hour")
    ((sent,),) = connection.execute(
        f"""SELECT count(*) FROM (SELECT FROM {MAIL.table}
            WHERE status = '{Status.SENT}' AND sent_at > now() - interval '1 hour' LIMIT %s) m""",
        [failed * _MIN_SENT_PER_FAILURE],
    ).fetchall()
    counts = ", ".join(f"{code} ({rows})" for code, rows in by_code.items())
    details = f"{over}{failed} in the last hour: {counts}"
    brief = f"{over}{format_email_count(failed)} failed in the last hour"
    bug_codes = [code for code in by_code if re.match(f"{TEMPLATE_ERROR_PATTERN}|{PRODUCER_ERROR_PATTERN}", code)]
    if failed > _TOLERATED_FAILURES and sent < failed * _MIN_SENT_PER_FAILURE:
        code = next(iter(by_code))
        result = report_problem("FAILED", details, _get_failure_advice(code), f"{brief}, mostly with {code}")
    elif bug_codes:
        code = bug_codes[0]
        result = report_warning("FAILED", details, _get_failure_advice(code), f"{brief}, {by_code[code]} with {code}")
    else:
        return report_ok("FAILED", details, brief)
    return result.about(
        Topic.FAILURES,
        commands=f"To find the cause: outbox-mail list --status failed --error-code {code}, then outbox-mail show ID. "
        f"To send them again: outbox-mail requeue --error-code {code} --failed-since 1h --reason fixed",
    )


def _get_failure_advice(code: str) -> str:
    if re.match(PRODUCER_ERROR_PATTERN, code):
        return (
            "The application must enqueue these emails again, with new idempotency keys if they had any. "
            "If the template is at fault, fix it and requeue them"
        )
    return "Fix the cause, then requeue the emails"


CHECKS: Final = (
    check_processes,
    check_workers,
    check_account_setting,
    check_account_lookups,
    check_holds,
    check_failing_providers,
    check_operator_errors,
    check_waiting_for_templates,
    check_latency,
    check_urgent_email,
    check_oldest_pending,
    check_expired_claims,
    check_ordering_keys,
    check_shared_entities,
    check_failures,
)
"""The delivery checks, ordered so that root causes are reported before their symptoms."""
