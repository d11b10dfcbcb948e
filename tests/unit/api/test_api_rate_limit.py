"""The API's rate limit for each caller."""

import pytest

from outbox_mail.api.problem_details import ApiProblem
from outbox_mail.api.rate_limit import CallerRateLimiter
from outbox_mail.operations.auth.api_tokens import ApiCaller


@pytest.mark.parametrize(("rate", "text"), [(1.0, "1 message"), (0.5, "0.5 messages"), (2.0, "2 messages")])
def test_error_states_the_limit(rate: float, text: str) -> None:
    limiter, caller = CallerRateLimiter(), ApiCaller("shop", rate_per_second=rate)
    limiter.record_messages(caller, 1000)

    with pytest.raises(ApiProblem, match=f"limited to {text} per second"):
        limiter.acquire(caller)
