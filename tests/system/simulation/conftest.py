"""One simulator for all scenarios of a test process."""

import logging

import psycopg
import pytest

from tests.system.simulation.system import Simulator

pytest.register_assert_rewrite(
    "tests.system.simulation.cases",
    "tests.system.simulation.capacity_cases",
    "tests.system.simulation.throttling_cases",
    "tests.system.simulation.urgent_cases",
)


@pytest.fixture(scope="module")
def simulator(postgres, tmp_path_factory):
    folder = tmp_path_factory.mktemp("simulation")
    with psycopg.connect(postgres.url, autocommit=True) as owner:
        owner.execute(f"CREATE DATABASE {folder.name} TEMPLATE migrated")
        logging.disable(logging.ERROR)
        yield Simulator(postgres.get_database_url(folder.name), folder)
        logging.disable(logging.NOTSET)
        owner.execute(f"DROP DATABASE {folder.name} WITH (FORCE)")
