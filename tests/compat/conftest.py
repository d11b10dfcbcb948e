"""Fixtures that check out earlier releases from the Git history."""

import os
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import psycopg
import pytest

from outbox_mail.operations.schema.role_script import build_roles_sql
from tests.support.deployment import Deployment
from tests.support.release_environment import prepare_environment
from tests.support.releases import PREVIOUS_VERSION, RELEASES, check_out, deploy_release
from tests.support.separate_schema import reinstall_in_public
from tests.support.tiers import defer_further_cases


@pytest.fixture(scope="session")
def checkout_of(tmp_path_factory: pytest.TempPathFactory, download_environ: dict[str, str]) -> Callable[[str], Path]:
    """A function that returns the checkout of a version. Run its code with ``get_python()``."""
    shared = tmp_path_factory.getbasetemp()
    # The test processes share the checkouts, so that their modules are compiled once.
    if "PYTEST_XDIST_WORKER" in os.environ:
        shared = shared.parent
    return partial(check_out, parent=shared, environment=prepare_environment(download_environ))


@pytest.fixture(autouse=True)
def _install_where_releases_did(request: pytest.FixtureRequest) -> None:
    """Put the outbox in ``public`` if a release's code uses it, as in a database that the release has created."""
    if {"checkout_of", "database_url"} <= set(request.fixturenames) and "empty_url" not in request.fixturenames:
        reinstall_in_public(url := request.getfixturevalue("database_url"))
        with psycopg.connect(url, autocommit=True) as owner:
            owner.execute(build_roles_sql().encode())


# The oldest release's data passes through every migration.
@pytest.fixture(params=defer_further_cases([PREVIOUS_VERSION, *list(RELEASES)[:-1]], keep=2))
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
