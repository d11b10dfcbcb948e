"""Check that delivery feedback arrives, and that it reports few bounces and complaints."""

from collections import Counter
from typing import Any, Final

from psycopg import Connection

from outbox_mail.config.feedback_secrets import parse_feedback_secrets
from outbox_mail.constants import RECENT_MINUTES
from outbox_mail.mail.feedback.counts import MAX_COUNTED_NOTIFICATIONS, count_recent_feedback
from outbox_mail.mail.feedback.model import FeedbackKind
from outbox_mail.mail.outbox import MAIL
from outbox_mail.operations.doctor.finding import CheckResult, Severity, report_ok, report_warning
from outbox_mail.outbox.stats.failures import count_recent_failures
from outbox_mail.settings import Settings

_LIMITS: Final = {FeedbackKind.HARD_BOUNCE: (10, 0.05), FeedbackKind.COMPLAINT: (3, 0.003)}
"""The count and the share of sent email that must both be exceeded. The alert rule uses the same values."""
_MIN_SENT_WITHOUT_FEEDBACK: Final = 20
# Only the period that the newest notifications cover is compared, which bounds the cost. The latest emails are
# excluded, because their notifications may not have arrived yet.
_SILENT_PROVIDERS_SQL: Final = f"""
    WITH newest AS (
        SELECT provider, received_at FROM email_feedback ORDER BY received_at DESC LIMIT {MAX_COUNTED_NOTIFICATIONS})
    SELECT m.provider FROM outbox_minutes m
    WHERE m.channel = 'mail' AND m.provider = ANY (%s) AND m.provider NOT IN (SELECT DISTINCT provider FROM newest)
        AND m.at BETWEEN now() - interval '1 day' AND now() - interval '{RECENT_MINUTES} min'
        AND m.at >= ALL (SELECT min(received_at) FROM newest HAVING count(*) = {MAX_COUNTED_NOTIFICATIONS})
    GROUP BY 1 HAVING sum(m.sent) >= %s ORDER BY 1"""


def check_feedback(connection: Connection[Any], settings: Settings) -> CheckResult | list[CheckResult]:
    """Warn about a high share of bounces or complaints, and about providers that send no notifications.

    Nothing is reported if feedback is not in use.
    """
    counts = _count_by_kind(connection)
    providers = list(parse_feedback_secrets(settings.feedback_secrets.get_secret_value()))
    if not counts and not providers:
        return []
    bounces = _assess_bounces(connection, counts)
    warnings = [] if bounces.level is Severity.OK else [bounces]
    silent = _list_silent_providers(connection, providers)
    if silent:
        warnings.append(
            report_warning(
                "feedback",
                f"no notification has arrived from {', '.join(silent)}, although email was sent",
                "Check the webhook's URL and secret at the provider, and subscribe it to deliveries too",
            )
        )
    return warnings or bounces


def check_bounces(connection: Connection[Any], _settings: Settings) -> list[CheckResult]:
    """Run the part of ``check_feedback()`` that belongs in the health summary."""
    counts = _count_by_kind(connection)
    return [_assess_bounces(connection, counts)] if counts else []


def _count_by_kind(connection: Connection[Any]) -> Counter[str]:
    counts: Counter[str] = Counter()
    for (_, kind), count in count_recent_feedback(connection).items():
        counts[kind] += count
    return counts


def _assess_bounces(connection: Connection[Any], counts: Counter[str]) -> CheckResult:
    sent = count_recent_failures(connection, MAIL).sent
    details = (
        f"in the last {RECENT_MINUTES} min: sent {sent:,}, hard bounces {counts[FeedbackKind.HARD_BOUNCE]:,}, "
        f"complaints {counts[FeedbackKind.COMPLAINT]:,}"
    )
    covered = min(sent, MAX_COUNTED_NOTIFICATIONS)
    if any(counts[kind] > max(count, share * covered) for kind, (count, share) in _LIMITS.items()):
        advice = "Pause the template that causes them, before the provider suspends your account"
        return report_warning("feedback", details, advice, "many emails bounce or are reported as spam")
    return report_ok("feedback", details)


def _list_silent_providers(connection: Connection[Any], providers: list[str]) -> list[str]:
    """Return those of the providers that have accepted email, but have sent no notification about it."""
    if not providers:
        return []
    return [name for (name,) in connection.execute(_SILENT_PROVIDERS_SQL, [providers, _MIN_SENT_WITHOUT_FEEDBACK])]
