"""The service accepts the demo's settings."""

from pathlib import Path

import pytest

from examples.demo.services import build_service_environment
from outbox_mail.settings import ENV_PREFIX, Settings, load_settings


def test_demo_settings_exist_and_are_consistent(monkeypatch: pytest.MonkeyPatch) -> None:
    environment = build_service_environment(
        "postgresql://a:b@127.0.0.1/c", "redis://:p@127.0.0.1:1/0", "smtp://127.0.0.1:25?tls=none", Path("/files")
    )
    for name, value in environment.items():
        assert name.removeprefix(ENV_PREFIX).lower() in Settings.model_fields
        monkeypatch.setenv(name, value)
    assert load_settings().lease_seconds < Settings.model_fields["lease_seconds"].default
