"""Services and producers read the settings in Django's ``settings.py``, and the environment overrides them."""

from collections.abc import Iterator
from datetime import timedelta
from email.headerregistry import Address
from pathlib import Path

import pytest
from django.test import override_settings

from outbox_mail.cli.environment import read_setting
from outbox_mail.config.database_schema import read_schema
from outbox_mail.django.checks import check_settings
from outbox_mail.django.service_settings import build_service_overrides
from outbox_mail.errors import ConfigurationError
from outbox_mail.mail.secrets.keys import load_producer_keys
from outbox_mail.mail.sender_domains import get_producer_sender_domains
from outbox_mail.settings import load_settings
from outbox_mail.testing.project_settings import load_project_settings
from tests.support.handles import django_connection

pytestmark = pytest.mark.quick

KEYS = f"first:{'A' * 43}="


@pytest.fixture(autouse=True)
def configured_django(database_url: str) -> Iterator[None]:
    with django_connection(database_url), override_settings(OUTBOX_MAIL_DATABASE_URL=database_url):
        yield


@pytest.mark.parametrize(
    ("name", "value", "expected"),
    [
        ("redirect_to", "qa@example.com", "qa@example.com"),
        ("redirect_to", None, ""),
        ("default_sender", Address("Shop", "shop", "example.com"), "Shop <shop@example.com>"),
        ("max_attempts", 7, 7),
        ("dry_run", True, True),
        ("relay_listen", False, False),
        ("retry_schedule_seconds", [1, 2.5], (1, 2.5)),
        ("templates", [Path("/srv/a"), "database:"], ("/srv/a", "database:")),
        ("destinations", Path("/srv/d.toml"), "/srv/d.toml"),
    ],
)
def test_setting_has_a_python_value(name: str, value: object, expected: object) -> None:
    with override_settings(**{f"OUTBOX_MAIL_{name.upper()}": value}):
        assert getattr(load_settings(), name) == expected
        assert getattr(load_project_settings({}), name) == expected


@pytest.mark.parametrize("variable", ["ops@example.com", ""])
def test_environment_overrides_a_setting(monkeypatch: pytest.MonkeyPatch, variable: str) -> None:
    with override_settings(OUTBOX_MAIL_REDIRECT_TO="qa@example.com"):
        assert read_setting("OUTBOX_MAIL_REDIRECT_TO") == "qa@example.com"
        monkeypatch.setenv("OUTBOX_MAIL_REDIRECT_TO", variable)

        assert load_settings().redirect_to == variable
        assert read_setting("OUTBOX_MAIL_REDIRECT_TO") == variable


def test_secret_and_its_file_are_one_setting(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    (file := tmp_path / "keys").write_text(KEYS)
    with override_settings(OUTBOX_MAIL_PARAMETER_KEYS_FILE=file):
        assert load_settings().parameter_keys.get_secret_value() == KEYS

    monkeypatch.setenv("OUTBOX_MAIL_PARAMETER_KEYS_FILE", str(file))
    with override_settings(OUTBOX_MAIL_PARAMETER_KEYS="invalid"):
        assert load_settings().parameter_keys.get_secret_value() == KEYS
        assert load_producer_keys() is not None


def test_producers_read_their_settings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("OUTBOX_MAIL_SCHEMA", raising=False)
    with override_settings(
        OUTBOX_MAIL_SCHEMA="mail", OUTBOX_MAIL_PARAMETER_KEYS=[KEYS], OUTBOX_MAIL_SENDER_DOMAINS=["example.com"]
    ):
        assert read_schema() == "mail"
        assert load_producer_keys() is not None
        assert get_producer_sender_domains().allowed == {"example.com"}


def test_settings_override_what_follows_from_djangos_own() -> None:
    with override_settings(
        DEFAULT_FROM_EMAIL="django@example.com",
        OUTBOX_MAIL_DEFAULT_SENDER="own@example.com",
        OUTBOX_MAIL_TEMPLATES="database:",
        OUTBOX_MAIL_ATTACHMENT_STORE="file:///srv/large",
        OUTBOX_MAIL_ATTACHMENT_STORES=["file:///srv/other"],
    ):
        settings = load_settings(**build_service_overrides())

    assert settings.default_sender == "own@example.com"
    assert settings.templates == ("database:",)
    assert settings.attachment_stores == ("file:///srv/other", "file:///srv/large")


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("OUTBOX_MAIL_REDIRECT", "hunter2"),
        ("OUTBOX_MAIL_REDIRECT_T0", None),
        ("OUTBOX_MAIL", {"REDIRECT_TO": "hunter2"}),
        ("OUTBOX_MAIL_LEASE_SECONDS", timedelta(minutes=5)),
        ("OUTBOX_MAIL_ALLOWED_DOMAINS", ["hunter2,b.example"]),
    ],
)
def test_wrong_name_or_type_is_an_error(name: str, value: object) -> None:
    with override_settings(**{name: value}):
        with pytest.raises(ConfigurationError, match=name) as raised:
            load_settings()
        assert "outbox_mail.E008" in [each.id for each in check_settings()]

    assert "hunter2" not in str(raised.value)
