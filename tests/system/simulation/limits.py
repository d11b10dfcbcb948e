"""Enforces the limits that a scenario gives its providers. The service is not told about them."""

import json
import math
from collections import Counter, defaultdict

from tests.system.simulation.replies import Reply, parse_smtp_reply
from tests.system.simulation.scenarios import BUCKET, CONNECTIONS, WINDOW

THROTTLED = parse_smtp_reply("DATA", "454 Throttling failure: Maximum sending rate exceeded.")
TOO_MANY_CONNECTIONS = parse_smtp_reply("DATA", "432 4.3.2 Concurrent connections limit exceeded")
TOO_MANY_REQUESTS = Reply("HTTP", 429, json.dumps({"name": "rate_limit_exceeded", "message": "Too many requests"}))
RESET_SECONDS = 1
"""The time until a window ends, which headers round up to a whole second."""


class Limits:
    def __init__(self, scenario, clock):
        self._scenario, self._clock = scenario, clock
        self._requests = Counter()
        self._buckets = {}
        self._admitted = defaultdict(list)

    def admit(self, provider, connection):
        """Count a complete message against the provider's limit. Return the refusal if it exceeds the limit."""
        limit = self._find_limit(provider)
        if limit is None:
            return None
        if limit.kind == CONNECTIONS and not self._admit_connection(limit, connection):
            return TOO_MANY_CONNECTIONS
        if limit.kind == BUCKET and not self._take_token(limit):
            return THROTTLED if self._scenario.get_protocol(provider) == "smtp" else TOO_MANY_REQUESTS
        if limit.kind == WINDOW:
            self._requests[self._get_window(limit)] += 1
            if self._requests[self._get_window(limit)] > limit.size:
                return TOO_MANY_REQUESTS._replace(retry_after_seconds=RESET_SECONDS)
        return None

    def get_headers(self, provider):
        """Return the rate-limit headers of a response, as Resend sends them."""
        limit = self._find_limit(provider)
        if limit is None or limit.kind != WINDOW:
            return {}
        remaining = max(0, limit.size - self._requests[self._get_window(limit)])
        return {"ratelimit-limit": limit.size, "ratelimit-remaining": remaining, "ratelimit-reset": RESET_SECONDS}

    def _find_limit(self, provider):
        limits = self._scenario.list_limits(provider)
        return next((limit for limit in limits if 0 <= self._clock.now - limit.at < limit.seconds), None)

    def _get_window(self, limit):
        return limit, math.floor(self._clock.now - limit.at)

    def _take_token(self, limit):
        tokens, counted_at = self._buckets.get(limit, (limit.size, limit.at))
        tokens = min(limit.size, tokens + (self._clock.now - counted_at) * limit.size)
        if tokens < 1:
            return False
        self._buckets[limit] = tokens - 1, self._clock.now
        return True

    def _admit_connection(self, limit, connection):
        """Return whether the connection may send. Once it has, it counts until it is closed."""
        others = [each for each in self._admitted[limit] if each.is_counted and each is not connection]
        if len(others) >= limit.size:
            return False
        self._admitted[limit] = [*others, connection]
        return True
