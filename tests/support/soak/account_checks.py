"""Check that accounts are isolated from each other.

Their emails are checked with all the others: each account's server is a provider, and the only correct one.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any, Final

from tests.support.soak.event_checks import EventSummary

HEALTHY_LIMIT_SECONDS: Final = 5.0
"""The limit for a healthy account's messages. Waiting for a hung send to reach its deadline would exceed it."""


@dataclass(slots=True)
class AccountSummary:
    """The accounts' counts, named as in the JSON report."""

    wrong_credentials: int = 0
    """Logins and requests with a token that was not the account's own. This must be 0."""
    credentials_checked: int = 0
    events: EventSummary = field(default_factory=EventSummary)
    """The events for the destination with ``per_account = true``."""
    details: list[str] = field(default_factory=list)

    def find_violations(self) -> dict[str, int]:
        """Return the counts that must be 0 but are not."""
        violations = {f"events: {name}": count for name, count in self.events.find_violations().items()}
        if self.wrong_credentials:
            violations["wrong_credentials"] = self.wrong_credentials
        return violations

    def as_json(self) -> dict[str, Any]:
        """Return all fields as a JSON object."""
        return asdict(self)


def check_accounts(token_owners: Mapping[str, Sequence[str]], events: EventSummary) -> AccountSummary:
    """Check the credentials. ``token_owners`` has, for each account, the owner of every token that was used for it."""
    wrong = Counter((account, each) for account, owners in token_owners.items() for each in owners if each != account)
    details = [f"wrong_credentials: {account} used the token of {owner or 'nobody'}" for account, owner in wrong]
    return AccountSummary(wrong.total(), sum(map(len, token_owners.values())), events, details + events.details)


def check_healthy_delays(delays_seconds: Iterable[float]) -> list[str]:
    """Describe each delay of the healthy accounts that exceeded the limit."""
    return [
        f"healthy accounts waited {seconds:.1f} s (limit {HEALTHY_LIMIT_SECONDS:g} s)"
        for seconds in delays_seconds
        if seconds > HEALTHY_LIMIT_SECONDS
    ]
