"""Detects an installed combination of kombu and redis-py that does not work."""

import re
from importlib.metadata import version


def find_broker_version_problem() -> str | None:
    """Return an error message if the installed kombu cannot use the installed redis-py, otherwise None.

    After a network failure, redis-py 8 can reopen a connection without kombu noticing before version 5.7. The worker
    then looks connected but receives no tasks. The ``kombu[redis]`` requirement excludes this combination, but pip
    does not enforce it when redis-py is upgraded separately.
    """
    kombu, redis = version("kombu"), version("redis")
    if _parse_version(kombu) < (5, 7) and _parse_version(redis) >= (8,):
        return (
            f"kombu {kombu} does not support redis-py {redis}, so workers may stop consuming after a lost connection. "
            f"Run pip install 'kombu[redis]=={kombu}', or upgrade to Celery 5.7"
        )
    return None


def _parse_version(text: str) -> tuple[int, ...]:
    return tuple(map(int, re.findall(r"\d+", text)[:2]))
