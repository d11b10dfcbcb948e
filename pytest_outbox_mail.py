"""The pytest plugin of outbox-mail: fixtures for the tests of an application that asks for mails.

pytest loads this file in every project that has outbox-mail installed. So it stands outside the package, and imports
the package when a test uses a fixture.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from outbox_mail.testing.deliver_inline import Arriving
    from outbox_mail.testing.outbox import AskedOutbox
    from outbox_mail.testing.recorder import Record


@pytest.fixture(scope="session")
def outbox_settings() -> Mapping[str, Any]:
    """Settings of outbox-mail by name, such as ``templates``. Override it; the environment has the others."""
    return {}


@pytest.fixture(scope="session")
def outbox_database_url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """A private PostgreSQL with the tables of outbox-mail, for as long as the tests run."""
    from outbox_mail.testing.database import private_database

    with private_database(tmp_path_factory.mktemp("outbox")) as url:
        yield url


@pytest.fixture
def _outbox_record() -> Iterator[Record]:
    # Under a name of its own: a project may have a fixture "outbox" that is something else.
    from outbox_mail.testing.recorder import Record

    record = Record()
    with record.recording():
        yield record
    record.remove_committed()


@pytest.fixture
def outbox(_outbox_record: Record, outbox_settings: Mapping[str, Any]) -> AskedOutbox:
    """The mails and events that this test's code asked for."""
    from outbox_mail.testing.outbox import AskedOutbox

    return AskedOutbox(_outbox_record, outbox_settings)


@pytest.fixture
def outbox_delivers(_outbox_record: Record, outbox_settings: Mapping[str, Any]) -> Arriving:
    """Call it: it sends the mails that this test's code committed, and returns those that arrived."""
    from outbox_mail.testing.deliver_inline import Arriving

    return Arriving(_outbox_record, outbox_settings)
