"""What a provider said of a mail and its recipients, as the row keeps it."""

from __future__ import annotations

from collections.abc import Mapping

from outbox_mail.errors import DeliveryError, ErrorClass
from outbox_mail.outbox.deliver.claimed_row import ClaimedMessage
from outbox_mail.outbox.deliver.provider import RecipientOutcome, State
from outbox_mail.outbox.records import Failure


def states_of(message: ClaimedMessage, outcomes: Mapping[str, RecipientOutcome]) -> list[str]:
    """The last word on each address, this attempt's before earlier ones'."""
    earlier = {address: str(outcome.get("state")) for address, outcome in (message.outcomes or {}).items()}
    return list((earlier | {address: outcome.state.value for address, outcome in outcomes.items()}).values())


def as_json(outcomes: Mapping[str, RecipientOutcome]) -> dict[str, dict[str, str]]:
    """As the column ``outcomes`` has them."""
    return {
        address: {"state": outcome.state.value, "code": outcome.code, "text": outcome.text}
        for address, outcome in outcomes.items()
    }


def failure_of(error: DeliveryError, outcomes: Mapping[str, RecipientOutcome] | None = None) -> Failure:
    """An error, with what was settled for some recipients before it."""
    return Failure(error.error_class, error.code, str(error), error.provider, as_json(outcomes or {}))


def refusal_of(error_class: ErrorClass, code: str, provider: str, outcomes: Mapping[str, RecipientOutcome]) -> Failure:
    """The failure of a mail that none of its recipients got."""
    return Failure(error_class, code, words_of(outcomes), provider, as_json(outcomes))


def words_of(outcomes: Mapping[str, RecipientOutcome]) -> str:
    """What the provider said of those that it did not accept."""
    return "; ".join(
        f"{address}: {outcome.code} {outcome.text}".strip()
        for address, outcome in outcomes.items()
        if outcome.state is not State.ACCEPTED
    )
