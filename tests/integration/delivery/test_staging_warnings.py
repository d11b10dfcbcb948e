"""A worker says so if its staging rules still let messages reach real recipients."""

from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from outbox_mail.outbox.signals import Signals
from outbox_mail.runtime.wiring import build_email_delivery, build_event_delivery
from outbox_mail.settings import Settings

EMAIL = "staging_email_not_restricted"
EVENTS = "staging_events_not_restricted"


@pytest.mark.parametrize(
    ("rules", "expected"),
    [
        ({}, []),
        ({"subject_prefix": "[staging]"}, [EMAIL, EVENTS]),
        ({"subject_prefix": "[staging]", "dry_run": True}, []),
        ({"redirect_to": "qa@example.com"}, [EVENTS]),
        ({"allowed_domains": ("example.com",), "dry_run_remote_events": True}, []),
    ],
)
def test_unrestricted_channels_are_reported(
    rules: dict[str, Any],
    expected: list[str],
    hello: Path,
    tmp_path: Path,
    database_url: str,
    caplog: pytest.LogCaptureFixture,
) -> None:
    path = tmp_path / "destinations.toml"
    path.write_text('[destinations.erp]\ncall = "builtins:print"\nevents = ["order.*"]\n')
    values: dict[str, Any] = {"provider_url": "memory://", "templates": str(hello), "destinations": str(path)}
    settings = Settings(database_url=database_url, **values, **rules)

    mail = build_email_delivery(settings, Signals(), process="test")
    with closing(mail.database):
        build_event_delivery(settings, Signals(), mail.database)

    assert caplog.messages == expected
