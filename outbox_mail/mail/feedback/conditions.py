"""SQL that decides which stored notifications count as bounces and complaints."""

from typing import Final

from outbox_mail.constants import PARTLY_SENT_CODE
from outbox_mail.mail.feedback.model import FeedbackGroup, FeedbackKind

# Existing rows may contain SES's out-of-office replies, which are the only soft bounces of this form.
IS_AUTOMATIC_REPLY_SQL: Final = "(kind = 'soft_bounce' AND code = 'General' AND detail = '')"

IS_PARTLY_SENT_SQL: Final = f"m.status = 'SENT' AND m.error_code = '{PARTLY_SENT_CODE}'"
"""A condition for an email ``m`` that was accepted for some of its recipients, but not for all."""

IS_PARTLY_REFUSED_SQL: Final = """m.status IN ('PENDING', 'SENDING') AND m.error_code = 'recipients_deferred'
    AND m.outcomes @? 'lax $.* ? (@.state == "refused")'"""
"""A condition for an email ``m`` that was refused for one recipient, and is still being retried for another."""


def build_latest_report_sql(group: FeedbackGroup, column: str = "id") -> str:
    """Return a query for a column of the newest notification that puts the email ``m`` in the group, if there is one.

    As in a recipient's delivery state, a soft bounce does not count if the provider's times show a later delivery,
    and a drop does not count if another provider delivered the email. A partly sent email is its own bounce report,
    with the email's id and the time of sending. So is a partly refused one, with the time of its creation.
    ``column`` is ``id`` or ``received_at``.
    """
    own_report = ""
    if group is FeedbackGroup.BOUNCED:
        own_report = f"""UNION ALL SELECT m.id, m.sent_at WHERE {IS_PARTLY_SENT_SQL}
            UNION ALL SELECT m.id, m.created_at WHERE {IS_PARTLY_REFUSED_SQL}"""
    # OFFSET 0 keeps the planner from reading every notification without a message id.
    return f"""WITH reports AS MATERIALIZED (
            SELECT * FROM email_feedback WHERE message_id = m.id UNION ALL
            SELECT * FROM (SELECT * FROM email_feedback WHERE provider_message_id
                = ANY (string_to_array(translate(m.provider_message_id, '<>', ''), ', ')) OFFSET 0) early
            WHERE message_id IS NULL)
        SELECT r.{column} FROM (SELECT r.id, r.received_at FROM reports r
        WHERE r.kind IN ({", ".join(f"'{kind}'" for kind in group.kinds)}) AND NOT {IS_AUTOMATIC_REPLY_SQL}
            AND NOT (r.kind = '{FeedbackKind.SOFT_BOUNCE}' AND r.occurred_at <> r.received_at AND EXISTS (
                SELECT FROM reports d WHERE d.kind = '{FeedbackKind.DELIVERED}' AND d.recipient = r.recipient
                    AND d.occurred_at <> d.received_at AND d.occurred_at > r.occurred_at))
            AND NOT (r.kind = '{FeedbackKind.DROPPED}' AND EXISTS (
                SELECT FROM reports d WHERE d.kind = '{FeedbackKind.DELIVERED}' AND d.recipient = r.recipient
                    AND d.provider <> r.provider))
        {own_report}) r
        ORDER BY r.received_at DESC, r.id DESC LIMIT 1"""
