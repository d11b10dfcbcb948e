"""The outbox-mail pytest plugin, which provides fixtures for testing applications that enqueue emails.

pytest loads this module in every project that has outbox-mail installed. It therefore lives outside the package and
imports the package only when a test uses a fixture.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from outbox_mail.testing.api_functions import ApiFunctionResult
    from outbox_mail.testing.deliver_inline import InlineDelivery
    from outbox_mail.testing.outbox import RecordedOutbox
    from outbox_mail.testing.recorder import OutboxRecorder


@contextmanager
def _require_extras(*extras: str) -> Iterator[None]:
    """Fail the test without a traceback if an extra, or a module or server that the block needs, is missing."""
    from outbox_mail.config.extras import report_missing_extra, require_extras
    from outbox_mail.errors import ConfigurationError, EmbeddedServerError

    try:
        require_extras("this outbox-mail fixture", *extras)
        with report_missing_extra("this outbox-mail fixture"):
            yield
    except (ConfigurationError, EmbeddedServerError) as error:
        raise pytest.fail.Exception(str(error), pytrace=False) from None


@pytest.fixture(scope="session")
def outbox_settings() -> Mapping[str, Any]:
    """Return outbox-mail settings, such as ``templates``. Override this fixture to replace environment values."""
    return {}


@pytest.fixture(scope="session")
def outbox_database_url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Provide the URL of a temporary PostgreSQL database with the outbox tables for the test session."""
    with _require_extras():
        from outbox_mail.testing.database import start_temporary_database

        with start_temporary_database(tmp_path_factory.mktemp("outbox")) as url:
            yield url


@pytest.fixture
def _outbox_record() -> Iterator[OutboxRecorder]:
    # This is a separate fixture because a project may define an unrelated fixture named "outbox".
    with _require_extras("cli"):
        from outbox_mail.testing.recorder import OutboxRecorder

    record = OutboxRecorder()
    with record.recording():
        yield record
    record.delete_committed_rows()


@pytest.fixture
def outbox(_outbox_record: OutboxRecorder, outbox_settings: Mapping[str, Any]) -> RecordedOutbox:
    """Provide the emails and events that the current test has enqueued or emitted."""
    from outbox_mail.testing.outbox import RecordedOutbox

    return RecordedOutbox(_outbox_record, outbox_settings)


@pytest.fixture
def outbox_delivers(_outbox_record: OutboxRecorder, outbox_settings: Mapping[str, Any]) -> InlineDelivery:
    """Provide a callable that delivers this test's committed emails that are due, and returns them."""
    from outbox_mail.testing.deliver_inline import InlineDelivery

    return InlineDelivery(_outbox_record, outbox_settings)


@pytest.fixture
def outbox_run_api_function() -> Callable[..., ApiFunctionResult]:
    """Provide a callable that runs an API destination's function against scripted responses."""
    with _require_extras():
        from outbox_mail.testing.api_functions import run_api_function

    return run_api_function
