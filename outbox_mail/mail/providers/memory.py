"""An in-memory provider for application tests."""

import threading
from collections import deque

from outbox_mail.errors import ProviderError
from outbox_mail.mail.providers.base import (
    ComposedEmail,
    Deadline,
    ProviderCapabilities,
    RecipientOutcome,
    RecipientState,
    SendResult,
)
from outbox_mail.mail.providers.url import UrlOptions, reject_host, reject_path, split


class MemoryProvider:
    """A thread-safe provider for tests that stores emails in its ``sent`` list instead of delivering them."""

    name = "memory"
    capabilities = ProviderCapabilities(recipient_outcomes=True)

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._sent: list[ComposedEmail] = []
        self._errors: deque[ProviderError] = deque()
        self._outcomes: dict[str, RecipientOutcome] = {}

    @classmethod
    def from_url(cls, url: str) -> MemoryProvider:
        """Create a new, empty provider from a ``memory:`` URL."""
        parts = split(url)
        reject_host(parts)
        reject_path(parts)
        UrlOptions(parts).reject_unknown()
        return cls()

    @property
    def sent(self) -> list[ComposedEmail]:
        """The emails that were accepted for at least one recipient, oldest first.

        The ``recipients`` of each email also include any addresses that were refused.
        """
        with self._lock:
            return list(self._sent)

    def fail_next(self, *errors: ProviderError) -> None:
        """Queue errors for the next calls to ``send()``. Each call raises one error, in the order given."""
        with self._lock:
            self._errors.extend(errors)

    def answer(self, address: str, outcome: RecipientOutcome) -> None:
        """Set the outcome that ``send()`` reports for the recipient ``address`` from now on."""
        with self._lock:
            self._outcomes[address] = outcome

    def clear(self) -> None:
        """Clear the recorded emails and the configured errors and outcomes."""
        with self._lock:
            self._sent.clear()
            self._errors.clear()
            self._outcomes.clear()

    def send(self, mail: ComposedEmail, deadline: Deadline) -> SendResult:
        """Record ``mail``, or raise the next error queued by ``fail_next``."""
        deadline.check_remaining("before the email was recorded")
        with self._lock:
            if self._errors:
                raise self._errors.popleft()
            accepted = RecipientOutcome(RecipientState.ACCEPTED)
            outcomes = {address: self._outcomes.get(address, accepted) for address in mail.recipients}
            if not any(outcome.state is RecipientState.ACCEPTED for outcome in outcomes.values()):
                return SendResult(outcomes)
            self._sent.append(mail)
            return SendResult(outcomes, provider_message_id=str(len(self._sent)))

    def close(self) -> None:
        """Do nothing; recorded emails are kept."""
