"""An SMTP server that receives email from Django's backend and from the outbox."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import psycopg
import pytest
from django.db import connections

from tests.integration.django.smtp_backends import Backends
from tests.support.handles import django_connection

# The system tests run the sample project's tests with Django's test runner.
collect_ignore = ["project"]


@pytest.fixture
def backends(database_url: str, connection: psycopg.Connection[Any], hello: Path) -> Iterator[Backends]:
    with django_connection(database_url) as own, ExitStack() as stack:
        own.set_autocommit(True)
        connections["default"] = own
        yield Backends(
            stack, connection, database_url=database_url, templates=str(hello), default_sender="ops@example.com"
        )
        del connections["default"]
