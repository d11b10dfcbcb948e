from collections.abc import Iterator

import pytest

from outbox_mail.embedded import PostgresServer
from tests.docs.examples.example_loader import get_example_folder, isolate_example


@pytest.fixture(scope="module")
def outbox_database_url(postgres: PostgresServer, request: pytest.FixtureRequest) -> str:
    """Create a migrated database on the test suite's shared server, and return its URL."""
    name = request.path.stem
    postgres.create_database(name, template="migrated")
    return postgres.get_database_url(name)


@pytest.fixture(autouse=True)
def isolated_example(request: pytest.FixtureRequest) -> Iterator[None]:
    """Run each test from its example's folder, as a user would."""
    with isolate_example(get_example_folder(request.path)):
        yield
