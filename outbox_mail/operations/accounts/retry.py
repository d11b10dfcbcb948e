"""Try an account's waiting messages again now, for example after its tenant has fixed a password."""

from typing import Any, Final, NamedTuple

from psycopg import Connection

from outbox_mail.errors import RefusedError
from outbox_mail.operations.accounts.messages import list_retrying_ids
from outbox_mail.operations.actor_validation import validate_actor, validate_reason
from outbox_mail.operations.filters import MessageFilter
from outbox_mail.operations.holds.listing import list_holds, list_shared_holds
from outbox_mail.operations.holds.pause_resume import lift_hold
from outbox_mail.operations.holds.scope import HoldScope
from outbox_mail.operations.messages.action_registry import format_rows
from outbox_mail.operations.messages.actions import apply_bulk_action
from outbox_mail.operations.messages.queries import TIMEOUT_SECONDS
from outbox_mail.operations.messages.retry_deliveries import build_retry_action, describe_kept_waits
from outbox_mail.operations.messages.retry_now import retry_emails_now
from outbox_mail.outbox.db.timeouts import begin_read_only_transaction
from outbox_mail.outbox.holds.kinds import HoldKind
from outbox_mail.outbox.records import Outbox

MAX_RETRIED_MESSAGES: Final = 2_000
"""The number of messages whose retry delay one call ends, which keeps it within one web request."""


class AccountRetry(NamedTuple):
    """The result of ``retry_account()``."""

    summary: str
    warning: str
    """The sentences about what will not be tried yet, or an empty string."""


def retry_account(
    connection: Connection[Any], outbox: Outbox, account: str, *, by: str, reason: str, send_deadline_seconds: float
) -> AccountRetry:
    """End the account's circuit breakers and its messages' retry delays. Pauses, limits and ordering still apply.

    Raises ``RefusedError`` if it has neither.
    """
    by, reason = validate_actor(by), validate_reason(reason)
    criteria = MessageFilter(outbox=outbox, account=account)
    with begin_read_only_transaction(connection, TIMEOUT_SECONDS, advice="Try again in a moment"):
        retrying = list_retrying_ids(connection, outbox, account)
        holds = [*list_holds(connection, outbox, account=account), *list_shared_holds(connection, outbox)]
    has_breaker = any(hold.is_account_breaker for hold in holds)
    if not retrying and not has_breaker:
        raise RefusedError(f"account: none of the {outbox.plural_noun} of {account} is waiting for another attempt")
    sentences, warnings = [], []
    if retrying:
        ids = retrying[:MAX_RETRIED_MESSAGES]
        if outbox.has_destinations:
            action = build_retry_action(send_deadline_seconds)
            ids = apply_bulk_action(connection, action, ids, by=by, reason=reason, outbox=outbox, criteria=criteria)
            warnings.append(describe_kept_waits(connection, ids))
        else:
            ids = retry_emails_now(connection, ids, by=by, reason=reason, criteria=criteria)
        sentences.append(f"The retry delay of {format_rows(outbox, len(ids))} was ended.")
    if len(retrying) > MAX_RETRIED_MESSAGES:
        left = format_rows(outbox, len(retrying) - MAX_RETRIED_MESSAGES)
        warnings.append(f"The delay of {left} is unchanged. Try again to include more.")
    if has_breaker:
        lifted = lift_hold(
            connection, HoldScope.ACCOUNT, account, by=by, reason=reason, kind=HoldKind.BREAKER, outbox=outbox
        )
        released = format_rows(outbox, lifted.freed)
        sentences.append(f"The account will be tried again; {released} released.")
    pauses = [hold for hold in holds if hold.active and HoldKind(hold.kind).is_deliberate]
    if any(hold.scope in {HoldScope.ALL, HoldScope.ACCOUNT} and not hold.allow_high_priority for hold in pauses):
        warnings.append("Nothing is sent until the pause ends.")
    return AccountRetry(" ".join(sentences), " ".join(filter(None, warnings)))
