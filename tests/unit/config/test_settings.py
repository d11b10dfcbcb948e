"""Invalid settings are rejected when they are loaded."""

from pathlib import Path

import pytest

from outbox_mail.cli.environment import read_database_url
from outbox_mail.errors import ConfigurationError
from outbox_mail.mail.providers.config import load_provider_config
from outbox_mail.settings import load_settings


def test_missing_setting_error_gives_remedy(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("OUTBOX_MAIL_DATABASE_URL", raising=False)
    with pytest.raises(ConfigurationError, match=r"OUTBOX_MAIL_DATABASE_URL: is not set.*postgresql://"):
        load_settings()


def test_log_level_accepts_lowercase(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OUTBOX_MAIL_LOG_LEVEL", "debug")
    assert load_settings(database_url="postgresql://u@127.0.0.1/x").log_level == "DEBUG"


@pytest.mark.parametrize(
    "url",
    [
        "redis://:hunter2@127.0.0.1:notaport/0",
        "redis://:hunter2@127.0.0.1:99999/0",
        "rediss://:hunter2@127.0.0.1:6379/first",
        "redis://:hunter2/x@127.0.0.1:6379/0",
        "redis://[:hunter2@127.0.0.1/0",
        "redis://:[hunter2]@127.0.0.1/0",
        "sentinel://:[hunter2]@127.0.0.1;sentinel://b",
    ],
)
def test_invalid_broker_url_error_hides_password(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OUTBOX_MAIL_DATABASE_URL", "postgresql://u@127.0.0.1/x")
    monkeypatch.setenv("OUTBOX_MAIL_BROKER_URL", url)
    with pytest.raises(ConfigurationError, match="OUTBOX_MAIL_BROKER_URL") as caught:
        load_settings()
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize(
    "url",
    ["postgresql+psycopg://u:p@a:1,b:2/x?target_session_attrs=read-write", "postgres://u@%2Frun/x", "postgresql:///x"],
)
def test_all_libpq_url_forms_are_accepted(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OUTBOX_MAIL_DATABASE_URL", url)
    plain = f"postgresql://{url.partition('://')[2]}"
    assert load_settings().database_url.get_secret_value() == plain
    assert read_database_url() == plain


@pytest.mark.parametrize(
    "url", ["redis://a/0;redis://b/0", "redis+socket:///a;redis+socket:///b", "sentinel://a;redis://b", "sentinel://a;"]
)
def test_multiple_independent_brokers_are_rejected(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OUTBOX_MAIL_DATABASE_URL", "postgresql://u@127.0.0.1/x")
    monkeypatch.setenv("OUTBOX_MAIL_BROKER_URL", url)
    with pytest.raises(ConfigurationError, match="sentinel://"):
        load_settings()


@pytest.mark.parametrize(
    "url",
    [
        "redis://127.0.0.1",
        "redis://:p@[::1]:6379/1?health_check_interval=5",
        "sentinel://a:26379;sentinel://b:26379",
        "redis+socket:///run/redis.sock",
    ],
)
def test_all_celery_broker_url_forms_are_accepted(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OUTBOX_MAIL_DATABASE_URL", "postgresql://u@127.0.0.1/x")
    monkeypatch.setenv("OUTBOX_MAIL_BROKER_URL", url)
    assert load_settings().broker_url.get_secret_value() == url


@pytest.mark.parametrize(
    ("url", "read"),
    [
        ("rediss://:p@a/0", "rediss://:p@a/0?ssl_cert_reqs=required"),
        ("REDISS://a", "REDISS://a?ssl_cert_reqs=required"),
        ("rediss://a/0?health_check_interval=5", "rediss://a/0?health_check_interval=5&ssl_cert_reqs=required"),
        ("rediss://a/0?ssl_cert_reqs=none", "rediss://a/0?ssl_cert_reqs=none"),
    ],
)
def test_broker_tls_is_verified_by_default(url: str, read: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OUTBOX_MAIL_DATABASE_URL", "postgresql://u@127.0.0.1/x")
    monkeypatch.setenv("OUTBOX_MAIL_BROKER_URL", url)
    assert load_settings().broker_url.get_secret_value() == read


def test_provider_url_and_providers_file_are_mutually_exclusive(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OUTBOX_MAIL_DATABASE_URL", "postgresql://u@127.0.0.1/x")
    monkeypatch.setenv("OUTBOX_MAIL_PROVIDERS", "providers.toml")
    monkeypatch.setenv("OUTBOX_MAIL_PROVIDER_URL", "")
    assert load_settings().providers == "providers.toml"
    monkeypatch.setenv("OUTBOX_MAIL_PROVIDER_URL", "memory:")
    with pytest.raises(ConfigurationError, match="mutually exclusive"):
        load_settings()


@pytest.mark.parametrize("written", ["{}\n", "{}\r", '"{}"', "'{}'\r\n"])
def test_surrounding_whitespace_and_quotes_are_stripped(
    written: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """These come from ``echo … | base64`` in Kubernetes secrets, Windows files and ``docker run --env-file``."""
    file = tmp_path / "providers.toml"
    file.write_text('[providers.main]\nurl_variable = "OUTBOX_MAIL_PROVIDERS_URL"')
    for name, value in {
        "DATABASE_URL": "postgresql://u@127.0.0.1/x",
        "CONSOLE_PASSWORD": "secret",
        "DRY_RUN": "true",
        "PROVIDERS": str(file),
        "PROVIDERS_URL": "memory:",
    }.items():
        monkeypatch.setenv(f"OUTBOX_MAIL_{name}", written.format(value))

    settings = load_settings()

    assert settings.database_url.get_secret_value() == "postgresql://u@127.0.0.1/x"
    assert settings.console_password.get_secret_value() == "secret"
    assert settings.dry_run
    assert load_provider_config(settings).urls == {"main": "memory:"}


@pytest.mark.parametrize("value", ['"Yılmaz, Ayşe" <ayse@example.com>', "Ayşe 'the shop' <ayse@example.com>", '"'])
def test_quotes_that_belong_to_a_value_stay(value: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OUTBOX_MAIL_DATABASE_URL", "postgresql://u@127.0.0.1/x")
    monkeypatch.setenv("OUTBOX_MAIL_DEFAULT_SENDER", value)
    assert load_settings().default_sender == value
