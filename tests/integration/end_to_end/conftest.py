"""A deployment whose results do not depend on the machine's speed."""

import socket
from collections.abc import Iterator

import pytest

from tests.support.deployment import Deployment

# The delays before retries and polls stay short, because no test needs a step to finish within one of them.
_LONG_TIMEOUTS = {
    "OUTBOX_MAIL_LEASE_SECONDS": "900",
    "OUTBOX_MAIL_SEND_DEADLINE_SECONDS": "600",
    "OUTBOX_MAIL_REPUBLISH_SECONDS": "3600",
    "OUTBOX_MAIL_DATABASE_TIMEOUT_SECONDS": "60",
    "OUTBOX_MAIL_RELAY_DATABASE_TIMEOUT_SECONDS": "60",
    "OUTBOX_MAIL_BROKER_TIMEOUT_SECONDS": "60",
}


@pytest.fixture
def deployment(deployment: Deployment) -> Deployment:
    """The service's real processes, not started yet, with timeouts that do not expire on a busy machine."""
    deployment.environment |= _LONG_TIMEOUTS
    return deployment


@pytest.fixture
def unreachable_broker_url() -> Iterator[str]:
    """A Redis URL whose port is reserved and refuses connections."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield f"redis://127.0.0.1:{reserved.getsockname()[1]}/0"
