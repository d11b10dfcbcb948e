"""The list of all faults, and the order in which a run injects them."""

import random
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Final

from tests.support.soak.cluster import Cluster
from tests.support.soak.faults.accounts import ACCOUNT_FAULTS
from tests.support.soak.faults.base import Fault, define_fault
from tests.support.soak.faults.messages import POISON_FAULT, RECIPIENT_FAULTS
from tests.support.soak.faults.processes import CUT_OFF_FAULT, PROCESS_FAULTS, SLOW_CALLS_FAULT
from tests.support.soak.faults.providers import FAILOVER_FAULTS, PROVIDER_FAULTS
from tests.support.soak.faults.receivers import HUNG_RECEIVERS_FAULT, RECEIVER_FAULTS
from tests.support.soak.faults.rollouts import ROLLOUT_FAULTS
from tests.support.soak.faults.servers import READ_ONLY_FAULT, SERVER_FAULTS
from tests.support.soak.faults.smtp import CONNECTION_LIMIT_FAULT, SMTP_FAULTS
from tests.support.soak.faults.throttling import THROTTLING_FAULTS


@contextmanager
def _create_backlog(cluster: Cluster) -> Iterator[None]:
    """Make the relays, workers and reapers compete for a backlog, which must not cause duplicates."""
    cluster.emails.enqueue_backlog()
    yield


URGENT_FAULTS: Final = (CONNECTION_LIMIT_FAULT, HUNG_RECEIVERS_FAULT, SLOW_CALLS_FAULT, CUT_OFF_FAULT, READ_ONLY_FAULT)
"""The situations that are most likely to delay urgent email."""
EARLY_FAULTS: Final = (
    POISON_FAULT,
    *URGENT_FAULTS,
    *THROTTLING_FAULTS,
    *ACCOUNT_FAULTS,
    *RECIPIENT_FAULTS,
    *FAILOVER_FAULTS,
    *ROLLOUT_FAULTS,
)
"""Some checks depend on these, so they come early in each round, which a run may not have time to complete."""
FAULTS: Final = (
    define_fault("backlog with competing processes", _create_backlog),
    *PROCESS_FAULTS,
    *SERVER_FAULTS,
    *SMTP_FAULTS,
    *PROVIDER_FAULTS,
    *RECEIVER_FAULTS,
    *EARLY_FAULTS,
)

# Name prefixes of the faults that can be paired. Two faults of the same component must not overlap.
_COMPONENTS: Final = (
    "Redis",
    "PostgreSQL",
    "SMTP",
    "API",
    "worker",
    "relay",
    "beat",
    "run",
    "receiver",
    "bad recipients",
    "account",
)
_EARLY_SHARE: Final = 0.4


def _find_components(fault: Fault) -> set[str]:
    return {name for name in _COMPONENTS if fault.name.startswith(name) or name in fault.other_components}


def schedule_faults(rng: random.Random, faults: Sequence[Fault]) -> Iterator[list[Fault]]:
    """Yield endless rounds of every fault in random order, with a random pair after every fourth fault."""
    groups = [
        group for prefix in _COMPONENTS if (group := [fault for fault in faults if fault.name.startswith(prefix)])
    ]
    while True:
        shuffled = sorted(faults, key=lambda fault: rng.uniform(0, _EARLY_SHARE if fault in EARLY_FAULTS else 1))
        for number, fault in enumerate(shuffled, 1):
            yield [fault]
            if number % 4 == 0 and len(groups) > 1:
                pair = [rng.choice(group) for group in rng.sample(groups, 2)]
                if _find_components(pair[0]) & _find_components(pair[1]):
                    continue
                # A database fault comes last, because the other fault may have to commit a backlog.
                # A crash comes first, because its time is not recorded while the other fault waits for messages.
                yield sorted(
                    pair, key=lambda each: (each.name.startswith("PostgreSQL"), not each.needs_traffic, not each.victim)
                )
