"""Rate limits for the fake servers."""

import threading
import time

from outbox_mail.testing.apis.server import ApiServer, Reply
from outbox_mail.testing.apis.server import Fault as HttpFault
from outbox_mail.testing.sink import Fault as SinkFault
from outbox_mail.testing.sink import FaultAction, SmtpStep


class TokenBucket:
    """Allows ``rate_per_second`` requests a second, and a burst of half as many. Thread-safe."""

    def __init__(self, rate_per_second: float) -> None:
        self.refusals = 0
        self._rate_per_second = rate_per_second
        self._capacity = self._tokens = max(1.0, rate_per_second / 2)
        self._counted_at = time.monotonic()
        self._lock = threading.Lock()

    def take(self) -> bool:
        """Return whether the limit allows another request, and count it."""
        with self._lock:
            now = time.monotonic()
            self._tokens = min(self._capacity, self._tokens + (now - self._counted_at) * self._rate_per_second)
            self._counted_at = now
            if self._tokens < 1:
                self.refusals += 1
                return False
            self._tokens -= 1
            return True


class SmtpRateLimit(SinkFault):
    """Answers each email that exceeds the limit with 454 after its upload, as Amazon SES does."""

    def __init__(self, bucket: TokenBucket) -> None:
        super().__init__(SmtpStep.END, FaultAction.REPLY, b"454 Throttling failure: Maximum sending rate exceeded.\r\n")
        self._bucket = bucket

    def strikes(self) -> bool:
        """Return whether this email exceeds the limit."""
        return not self._bucket.take()


class LimitedApiServer(ApiServer):
    """Answers each request that exceeds ``rate_limit`` with ``refusal``."""

    rate_limit: TokenBucket | None = None
    refusal = Reply(429)

    def pop_injected_fault(self) -> HttpFault | Reply | None:
        """Return the refusal if this request exceeds the limit, and otherwise any other injected fault."""
        bucket = self.rate_limit
        if bucket is not None and not bucket.take():
            return self.refusal
        return super().pop_injected_fault()
