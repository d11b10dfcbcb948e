"""Rate limits shared between processes through a real Redis server."""

import multiprocessing
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import pytest
import redis

from outbox_mail.embedded import RedisServer
from outbox_mail.outbox.limits.rate_limit_store import (
    BURST_SECONDS,
    LimitShare,
)
from outbox_mail.outbox.limits.rate_limits import RateLimits, SendLimit
from outbox_mail.testing.waiting import wait_until
from tests.support.redis_limiters import busy_seconds, connect_limiter

pytestmark = pytest.mark.usefixtures("required_settings")
RARELY = 0.001


def count_acquired_slots(url: str, rate: float, seconds: float) -> int:
    """Return the number of slots that one process acquires in ``seconds``."""
    limiter = connect_limiter(url, RateLimits(providers={"ses": SendLimit(rate)}))
    count = 0
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        with limiter.acquire_slot("ses", [], timeout_seconds=10):
            count += 1
    return count


def test_processes_share_one_rate_limit(redis_url: str) -> None:
    rate = 100
    began = time.monotonic()
    with ProcessPoolExecutor(2, mp_context=multiprocessing.get_context("spawn")) as pool:
        counts = [
            future.result() for future in [pool.submit(count_acquired_slots, redis_url, rate, 0.5) for _ in range(2)]
        ]

    # Each process waited for its slots, so all slots fall within the measured interval.
    assert min(counts) > 0
    assert sum(counts) <= (time.monotonic() - began + BURST_SECONDS) * rate + 1


def hold_slot_until_killed(url: str) -> None:
    limiter = connect_limiter(url, RateLimits(providers={"smtp": SendLimit(concurrency=1)}), lease_seconds=0.3)
    with limiter.acquire_slot("smtp", [], timeout_seconds=0):
        time.sleep(60)


def test_dead_workers_slot_is_released_when_lease_expires(redis_url: str) -> None:
    other = connect_limiter(redis_url, RateLimits(providers={"smtp": SendLimit(concurrency=1)}))
    worker = multiprocessing.get_context("spawn").Process(target=hold_slot_until_killed, args=[redis_url])
    worker.start()
    try:
        with redis.Redis.from_url(redis_url) as client:
            wait_until(lambda: client.zcard("outbox_mail:limit:smtp:sends"), 60)
    finally:
        worker.kill()
        worker.join()

    with other.acquire_slot("smtp", [], timeout_seconds=30):
        pass


def test_processes_use_their_share_during_redis_outage(tmp_path: Path) -> None:
    limits = RateLimits(providers={"ses": SendLimit(RARELY)})
    with RedisServer(tmp_path) as server:
        limiter = connect_limiter(server.url, limits, share=LimitShare(0, 4))
        with limiter.acquire_slot("ses", [], timeout_seconds=0):
            pass
        assert 900 < busy_seconds(limiter) < 1100
        server.stop()
        with limiter.acquire_slot("ses", [], timeout_seconds=0):
            pass
        assert 3900 < busy_seconds(limiter) < 4400

        server.start()
        wait_until(lambda: 0 < busy_seconds(limiter) < 1100)
