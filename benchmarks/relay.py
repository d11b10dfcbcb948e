"""The relay against an ``apply_async`` loop and against django-celery-outbox's relay, in ids published a second.

Each round runs the three one after the other on the same PostgreSQL (fsync) and Redis, and a ratio is the median over
the rounds. Both relays are real processes with a backlog before them, timed from the first message that Redis holds to
the last; their start does not count. The service packs several ids into a message when there is a backlog, and so
publishes fewer messages than ids: that is part of what is measured. The others publish one id in each.
"""

from __future__ import annotations

import json
import re
import statistics
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from typing import Any, Final

import psycopg
import redis

from benchmarks.harness import AtLeast, pairwise, parser, report
from benchmarks.infrastructure import PEERS, Stage, peers_python, stage
from outbox_mail import enqueue_many
from outbox_mail.constants import QUEUES, Priority
from outbox_mail.testing.waiting import until

TARGETS: Final = {"vs_apply_async": AtLeast(20), "vs_django_celery_outbox": AtLeast(20)}
_QUEUE: Final = QUEUES[Priority.NORMAL]
_QUIET_SECONDS: Final = 0.5
"""A queue that does not grow for so long has all; that time does not count."""
_PATIENCE_SECONDS: Final = 60
_ID: Final = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_PEER_ROWS: Final = """
INSERT INTO celery_outbox (created_at, retries, task_id, task_name, args, kwargs, options, schema_version)
SELECT now(), 0, gen_random_uuid()::text, 'deliver', jsonb_build_array(gen_random_uuid()::text), '{}', '{}', 1
FROM generate_series(1, %s)"""


def rate_of_growth(client: redis.Redis, queue: str, ids: int) -> tuple[float, int]:
    """Ids a second from the first messages seen to the last of so many ids, and how many messages they took.

    What is seen first is not counted. Raises ``TimeoutError``.
    """
    until(lambda: client.llen(queue) > 0, 60, "the first message", every_seconds=0.001)
    began = ended = time.perf_counter()
    seen = length = int(client.llen(queue))
    patience = began + _PATIENCE_SECONDS
    while (now := time.perf_counter()) < min(ended + _QUIET_SECONDS, patience):
        if (longer := int(client.llen(queue))) > length:
            length, ended = longer, now
        time.sleep(0.001)
    first, rest = (sum(map(_ids, client.lrange(queue, *places))) for places in ((-seen, -1), (0, -seen - 1)))
    if first + rest != ids or not rest:
        raise TimeoutError(f"{first} ids at the first look, {rest} later, of {ids}")
    return rest / (ended - began), length


def _ids(message: bytes | str) -> int:
    return len(_ID.findall(json.loads(message)["headers"]["argsrepr"]))


def ours(stage_: Stage, connection: psycopg.Connection[Any], client: redis.Redis, rows: int) -> tuple[float, int]:
    """Ids a second of the relay, and messages."""
    client.flushall()
    connection.execute("TRUNCATE email_messages CASCADE")
    enqueue_many(connection, [{"to": "a@example.com", "template": "HELLO", "parameters": {"n": 1}}] * rows)
    connection.execute("ANALYZE email_messages")
    # Else it would stop at as many ids as the window has, which no worker takes.
    environment = stage_.environment(OUTBOX_MAIL_RELAY_WINDOW=str(2 * rows))
    with stage_.running([sys.executable, "-m", "relay"], environment):
        return rate_of_growth(client, _QUEUE, rows)


def django_celery_outbox(
    stage_: Stage, connection: psycopg.Connection[Any], client: redis.Redis, command: Sequence[str], rows: int
) -> float:
    """Ids a second of the peer's relay, with its own defaults."""
    client.flushall()
    connection.execute("TRUNCATE celery_outbox")
    connection.execute(_PEER_ROWS, [rows])
    connection.execute("ANALYZE celery_outbox")
    with stage_.running([*command, "celery_outbox_relay"], peer_environment(stage_)):
        return rate_of_growth(client, "celery", rows)[0]


def apply_async(stage_: Stage, client: redis.Redis, python: str, calls: int) -> float:
    """Calls a second."""
    client.flushall()
    command = [python, str(PEERS / "apply_async.py"), stage_.broker.url, str(calls)]
    return calls / float(subprocess.run(command, check=True, capture_output=True, text=True, timeout=120).stdout)


def peer_environment(stage_: Stage) -> Mapping[str, str]:
    """What the peer's project reads."""
    return stage_.environment(DATABASE_URL=stage_.postgres.url, BROKER_URL=stage_.broker.url)


def main(arguments: list[str] | None = None) -> int:
    """Run it; 0 when every target is met."""
    options = parser("relay", "The relay against apply_async and django-celery-outbox.")
    options.add_argument("--rounds", type=int, default=5)
    options.add_argument("--rows", type=int, default=40_000, help="of our relay")
    options.add_argument("--peer-rows", type=int, default=3000)
    chosen = options.parse_args(arguments)
    python = str(peers_python())
    command = [python, str(PEERS / "celery_outbox.py")]
    loops: list[tuple[float, float]] = []
    relays: list[tuple[float, float]] = []
    with (
        stage() as made,
        psycopg.connect(made.postgres.url, autocommit=True) as connection,
        redis.Redis.from_url(made.broker.url) as client,
    ):
        subprocess.run([*command, "migrate", "--verbosity=0"], check=True, env=peer_environment(made))
        for number in range(chosen.rounds):
            mine, messages = ours(made, connection, client, chosen.rows)
            loops.append((mine, apply_async(made, client, python, chosen.peer_rows)))
            relays.append((mine, django_celery_outbox(made, connection, client, command, chosen.peer_rows)))
            print(
                f"round {number + 1}: relay {mine:.0f}/s in {messages} messages, apply_async {loops[-1][1]:.0f}/s, "
                f"django-celery-outbox {relays[-1][1]:.0f}/s",
                flush=True,
            )
    print(f"median: relay {statistics.median(rate for rate, _ in loops):.0f}/s")
    ratios = {"vs_apply_async": pairwise(loops), "vs_django_celery_outbox": pairwise(relays)}
    return report("relay", ratios, TARGETS, as_json=chosen.json)


if __name__ == "__main__":
    sys.exit(main())
