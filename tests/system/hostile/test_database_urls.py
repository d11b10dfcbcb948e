"""Malformed database URLs are rejected without revealing their passwords."""

import pytest

from outbox_mail.cli.environment import read_database_url
from outbox_mail.errors import ConfigurationError
from outbox_mail.settings import load_settings

pytestmark = pytest.mark.bounds(cpu_seconds=1, memory_mb=50)


@pytest.mark.parametrize(
    "url",
    [
        "postgresql://app:hunter2%@127.0.0.1/x",
        "postgresql://app:hunter2%00@127.0.0.1/x",
        "postgresql://app:hunter2/x@127.0.0.1/x",
        "postgresql://app:x@hunter2@127.0.0.1/x",
        "postgresql://app:x@127.0.0.1/x?hunter2",
        "hunter2",
    ],
)
def test_invalid_database_url_error_hides_password(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OUTBOX_MAIL_DATABASE_URL", url)
    for read in (load_settings, read_database_url):
        with pytest.raises(ConfigurationError, match="OUTBOX_MAIL_DATABASE_URL") as caught:
            read()
        assert "hunter2" not in str(caught.value)
