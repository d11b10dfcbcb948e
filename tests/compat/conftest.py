"""Fixtures that check out earlier releases from the Git history."""

import os
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

from tests.support.deployment import Deployment
from tests.support.release_environment import prepare_environment
from tests.support.releases import PREVIOUS_VERSION, RELEASES, check_out, deploy_release


@pytest.fixture(scope="session")
def checkout_of(tmp_path_factory: pytest.TempPathFactory, download_environ: dict[str, str]) -> Callable[[str], Path]:
    """A function that returns the checkout of a version. Run its code with ``get_python()``."""
    shared = tmp_path_factory.getbasetemp()
    # The test processes share the checkouts, so that their modules are compiled once.
    if "PYTEST_XDIST_WORKER" in os.environ:
        shared = shared.parent
    return partial(check_out, parent=shared, environment=prepare_environment(download_environ))


@pytest.fixture(params=list(RELEASES))
def each_release(request: pytest.FixtureRequest, checkout_of: Callable[[str], Path]) -> Path:
    """A checkout of each release in turn, for tests of its data."""
    return checkout_of(request.param)


@pytest.fixture(scope="session")
def previous_release(checkout_of: Callable[[str], Path]) -> Path:
    """A checkout of the most recent release, for tests of its programs."""
    return checkout_of(PREVIOUS_VERSION)


@pytest.fixture
def previous_deployment(previous_release: Path, deployment: Deployment) -> Iterator[Deployment]:
    """A deployment of the most recent release, which shares the database, its roles and Redis with ``deployment``."""
    with deploy_release(previous_release, deployment) as previous:
        yield previous
