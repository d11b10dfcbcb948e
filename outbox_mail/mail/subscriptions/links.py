"""Finds a person's subscription, or creates it with the token for its link."""

from typing import Final

from outbox_mail.mail.addresses.normalize import normalize_recipient
from outbox_mail.text import make_printable
lazy from outbox_mail.mail.prerendered.addresses import convert_address

_MAX_ADDRESS_CHARS: Final = 320

FIND_OR_CREATE_SQL: Final = """
    WITH found AS (
        SELECT token, unsubscribed_at FROM email_subscriptions
        WHERE address = %(address)s AND account = %(account)s AND category = %(category)s),
    created AS (
        INSERT INTO email_subscriptions (address, account, category)
        SELECT %(address)s, %(account)s, %(category)s WHERE NOT EXISTS (SELECT FROM found)
        ON CONFLICT DO NOTHING RETURNING token, unsubscribed_at)
    SELECT replace(token::text, '-', ''), unsubscribed_at IS NOT NULL FROM (TABLE found UNION ALL TABLE created) s"""
"""Returns the token and whether the person has unsubscribed.

It returns no row if another transaction has just created the subscription, and must then run again.
"""


def identify_recipient(mailbox: str) -> str:
    """Return the address as ``email_subscriptions`` stores it.

    An invalid address raises no error, because one customer's data must not break a loop over all of them.
    """
    return make_printable(normalize_recipient(convert_address(mailbox.strip(",; ")).envelope), _MAX_ADDRESS_CHARS)
