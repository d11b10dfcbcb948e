"""A misspelt setting fails startup, but unrelated variables with the same prefix do not."""

import subprocess
import sys
from pathlib import Path

import pytest

from outbox_mail.errors import ConfigurationError
from outbox_mail.settings import load_settings

LOAD = "from outbox_mail.settings import load_settings; load_settings(); load_settings()"


@pytest.fixture(autouse=True)
def base_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    """Set the usual deployment variables, except for the provider."""
    monkeypatch.setenv("OUTBOX_MAIL_DATABASE_URL", "postgresql://u@127.0.0.1/x")
    monkeypatch.setenv("OUTBOX_MAIL_BROKER_URL", "redis://127.0.0.1/0")


def capture_warnings(caplog: pytest.LogCaptureFixture, **overrides: object) -> str:
    """Load the settings and return the logged warnings."""
    caplog.clear()
    load_settings(**overrides)
    return caplog.text


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("PROVIDER_ULR", "PROVIDER_URL"),
        ("PROVIDERURL", "PROVIDER_URL"),
        ("PROVIDER", "PROVIDERS"),
        ("ALLOWED_DOMAIN", "ALLOWED_DOMAINS"),
        ("REDIRECT", "REDIRECT_TO"),
        ("DATABSE_URL", "DATABASE_URL"),
        ("LEASE_SECS", "LEASE_SECONDS"),
        ("METRICS_PORT", "RELAY_METRICS_PORT"),
        ("DRYRUN", "DRY_RUN"),
        ("PROVIDER_URL_FIEL", "PROVIDER_URL_FILE"),
        ("DATABSE_URL_FILE", "DATABASE_URL_FILE"),
    ],
)
def test_misspelt_setting_error_suggests_name_and_hides_value(
    typed: str, meant: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for written in (typed, typed.lower()):
        with monkeypatch.context() as patched:
            patched.setenv(f"OUTBOX_MAIL_{written}", "hunter2")
            with pytest.raises(ConfigurationError, match=rf"OUTBOX_MAIL_{written}: .*OUTBOX_MAIL_{meant}\b") as caught:
                load_settings()
        assert "hunter2" not in str(caught.value)


def test_all_misspelt_settings_are_reported_together(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OUTBOX_MAIL_PROVIDER_ULR", "x")
    monkeypatch.setenv("OUTBOX_MAIL_ALLOWED_DOMAIN", "x")
    with pytest.raises(ConfigurationError, match=r"ALLOWED_DOMAIN:.*PROVIDER_ULR:"):
        load_settings()


def test_misspelling_beside_the_right_name_is_rejected_too(monkeypatch: pytest.MonkeyPatch) -> None:
    """For example, an image sets a default and the override is misspelt."""
    monkeypatch.setenv("OUTBOX_MAIL_PROVIDER_URL", "console:")
    monkeypatch.setenv("OUTBOX_MAIL_PROVIDER_ULR", "smtp://127.0.0.1")
    with pytest.raises(ConfigurationError, match="PROVIDER_ULR"):
        load_settings()


def test_custom_variable_warns_without_its_value(monkeypatch: pytest.MonkeyPatch) -> None:
    names = "DATABASE_USER", "DATABASE_HOST", "LOG_LEVEL_FILE", "SMTP_HOST", "IMAGE_TAG", "PROVIDER_URL_SES"
    for name in names:
        monkeypatch.setenv(f"OUTBOX_MAIL_{name}", "hunter2")

    started = subprocess.run([sys.executable, "-c", LOAD], capture_output=True, text=True, check=True)

    assert [started.stderr.count(f"OUTBOX_MAIL_{name}") for name in names] == [1] * len(names)
    assert "hunter2" not in started.stderr


@pytest.mark.parametrize(
    "name", ["PROVIDER_URL_SES", "PROVIDER_URL2", "PROVIDER_SES_URL", "PROVIDER_SES", "PROVIDER_1", "PROVIDER_URL_FIRE"]
)
def test_relay_tolerates_variables_of_unread_providers_file(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(f"OUTBOX_MAIL_{name}", "ses://eu-west-1")
    assert load_settings().providers == ""


def test_variables_that_the_providers_file_names_are_known(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    file = tmp_path / "providers.toml"
    file.write_text('[providers.main]\nurl_variable = "OUTBOX_MAIL_PROVIDERS_URL"')
    monkeypatch.setenv("OUTBOX_MAIL_PROVIDERS_URL", "memory:")
    with pytest.raises(ConfigurationError, match="OUTBOX_MAIL_PROVIDERS_URL"):
        load_settings()

    assert capture_warnings(caplog, providers=str(file)) == ""
    monkeypatch.setenv("OUTBOX_MAIL_PROVIDERS", str(file))
    assert capture_warnings(caplog) == ""


def test_kubernetes_service_variables_are_ignored(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Kubernetes sets these in every pod (https://kubernetes.io/docs/concepts/services-networking/service/)."""
    for service in ("", "RELAY_", "METRICS_", "RELAY_METRICS_", "WORKER_METRICS_"):
        for name, value in {
            "SERVICE_HOST": "10.0.0.11",
            "SERVICE_PORT": "9100",
            "SERVICE_PORT_HTTP": "9100",
            "PORT": "tcp://10.0.0.11:9100",
            "PORT_9100_TCP": "tcp://10.0.0.11:9100",
            "PORT_9100_TCP_PROTO": "tcp",
            "PORT_9100_TCP_PORT": "9100",
            "PORT_9100_TCP_ADDR": "10.0.0.11",
        }.items():
            monkeypatch.setenv(f"OUTBOX_MAIL_{service}{name}", value)

    assert capture_warnings(caplog) == ""
    assert load_settings().relay_metrics_port == load_settings().worker_metrics_port == 0


def test_misspelt_variable_is_ignored_when_setting_is_overridden(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OUTBOX_MAIL_PROVIDER_ULR", "smtp://127.0.0.1")
    assert load_settings(provider_url="memory:").provider_url.get_secret_value() == "memory:"


def test_misspelt_override_is_rejected(caplog: pytest.LogCaptureFixture) -> None:
    with pytest.raises(ConfigurationError, match=r"^provider_ulr: .*provider_url\b"):
        load_settings(provider_ulr="memory:")
    assert "colour" in capture_warnings(caplog, colour="red")
    assert capture_warnings(caplog, _env_file=None) == ""


def test_django_attachment_store_warns_once_if_the_service_has_no_stores(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OUTBOX_MAIL_ATTACHMENT_STORE", "file:///srv/mail")

    started = subprocess.run([sys.executable, "-c", LOAD], capture_output=True, text=True, check=True)

    assert started.stderr.count("OUTBOX_MAIL_ATTACHMENT_STORES") == 1
