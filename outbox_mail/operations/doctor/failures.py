"""Check how many emails have failed recently. The thresholds are those of the Prometheus alerts."""

import re
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any, Final

from psycopg import Connection

from outbox_mail.constants import PRODUCER_ERROR_PATTERN, RECENT_MINUTES, REFUSED_RECIPIENT_CODES
from outbox_mail.mail.outbox import MAIL
from outbox_mail.operations.doctor.finding import (
    CheckResult,
    Severity,
    Topic,
    format_email_count,
    report_ok,
    report_problem,
    report_warning,
)
from outbox_mail.outbox.stats.failures import MAX_COUNTED_FAILURES, FailureCause, FailureGroup, count_recent_failures
from outbox_mail.settings import Settings

_TOLERATED_FAILURES: Final = 10
_MIN_SENT_PER_FAILURE: Final = 19
"""The ratio of sent to failed emails below which a problem is reported. It corresponds to a 5% failure rate."""
_MAX_ACCOUNT_NAMES: Final = 3
_HOUR_MINUTES: Final = 60


def check_failures(connection: Connection[Any], _settings: Settings) -> CheckResult:
    """Report a problem if more than 10 emails have failed recently, and the failure rate is above 5%.

    It is only a warning if the threshold is reached through failures at accounts' own providers. Below the threshold,
    warn about failures caused by a template or by the application, because they will recur.
    """
    # An hourly cron job must see every burst, and so must an operator whom the alert's shorter period has called.
    groups, sent = count_recent_failures(connection, MAIL, _HOUR_MINUTES)
    hour = _assess_failures(groups, sent, "in the last hour")
    if not groups:
        return hour
    recent = _assess_failures(*count_recent_failures(connection, MAIL), f"in the last {RECENT_MINUTES} min")
    return max(hour, recent, key=lambda result: list(Severity).index(result.level))


def _assess_failures(groups: Sequence[FailureGroup], sent: int, period: str) -> CheckResult:
    if not groups:
        return report_ok("FAILED", f"no email failed {period}")
    by_code = _count_by_code(groups)
    shared = _count_by_code(group for group in groups if group.cause != FailureCause.ACCOUNT)
    bugs = _count_by_code(group for group in groups if group.cause in {FailureCause.TEMPLATE, FailureCause.PRODUCER})
    failed = by_code.total()
    over = "over " if failed == MAX_COUNTED_FAILURES else ""
    counts = ", ".join(f"{code} ({rows})" for code, rows in by_code.most_common())
    accounts = _describe_account_failures(groups)
    details = f"{over}{failed} {period}: {counts}{accounts}"
    brief = f"{over}{format_email_count(failed)} failed {period}"
    if _is_too_many(shared.total(), sent):
        [(code, _)] = shared.most_common(1)
        result = report_problem("FAILED", details, _get_advice(code), f"{brief}, mostly with {code}{accounts}")
    elif bugs:
        [(code, rows)] = bugs.most_common(1)
        result = report_warning("FAILED", details, _get_advice(code), f"{brief}, {rows} with {code}{accounts}")
    elif _is_too_many(failed, sent):
        [(code, _)] = by_code.most_common(1)
        advice = "Ask the accounts' owners to fix the cause, then requeue the emails"
        if code in REFUSED_RECIPIENT_CODES:
            advice = _get_advice(code)
        result = report_warning("FAILED", details, advice, f"{brief}, mostly with {code}{accounts}")
    else:
        return report_ok("FAILED", details, f"{brief}{accounts}")
    remedy = f"To send them again: outbox-mail requeue --error-code {code} --failed-since 1h --reason fixed"
    if code in REFUSED_RECIPIENT_CODES:
        remedy = f"To correct an address: outbox-mail resend ID --to ADDRESS --reason corrected. {remedy}"
    return result.about(
        Topic.FAILURES,
        commands=f"To find the cause: outbox-mail list --status failed --error-code {code}, then outbox-mail show ID. "
        + remedy,
    )


def _is_too_many(failed: int, sent: int) -> bool:
    return failed > _TOLERATED_FAILURES and sent < failed * _MIN_SENT_PER_FAILURE


def _count_by_code(groups: Iterable[FailureGroup]) -> Counter[str]:
    counts = Counter[str]()
    for group in groups:
        counts[group.error_code] += group.messages
    return counts


def _describe_account_failures(groups: Iterable[FailureGroup]) -> str:
    """Return a suffix such as ", 40 at accounts' own providers (acme)", or an empty string if there are none."""
    by_account = Counter[str]()
    for group in groups:
        if group.cause == FailureCause.ACCOUNT and group.account:
            by_account[group.account] += group.messages
    if not by_account:
        return ""
    names = ", ".join(name for name, _ in by_account.most_common(_MAX_ACCOUNT_NAMES))
    if len(by_account) > _MAX_ACCOUNT_NAMES:
        names += f" and {len(by_account) - _MAX_ACCOUNT_NAMES:,} more"
    return f", {by_account.total():,} at accounts' own providers ({names})"


def _get_advice(code: str) -> str:
    if re.match(PRODUCER_ERROR_PATTERN, code):
        return (
            "The application must enqueue these emails again, with new idempotency keys if they had any. "
            "If the template is at fault, fix it and requeue them"
        )
    if code in REFUSED_RECIPIENT_CODES:
        return (
            "Read why the recipients were refused. If an address is wrong, resend that email to another address. "
            "Requeue only if the server was at fault"
        )
    return "Fix the cause, then requeue the emails"
