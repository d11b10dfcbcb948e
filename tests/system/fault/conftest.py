"""Fixtures for the fault tests."""

import pytest

from tests.support.deployment import Deployment


@pytest.fixture
def deployment(deployment: Deployment) -> Deployment:
    """Use the default worker concurrency, at which one crash interrupts many messages."""
    del deployment.environment["OUTBOX_MAIL_WORKER_CONCURRENCY"]
    return deployment
