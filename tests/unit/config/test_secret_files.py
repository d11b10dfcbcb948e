"""Secrets can be read from the files that ``OUTBOX_MAIL_…_FILE`` variables name."""

import os
from collections.abc import Callable
from pathlib import Path

import pytest

from outbox_mail.cli.environment import read_database_url
from outbox_mail.errors import ConfigurationError
from outbox_mail.mail.providers.config import load_provider_config
from outbox_mail.settings import SECRETS, load_settings

URL = "postgresql://u:hunter2@127.0.0.1/x"
Write = Callable[[str, bytes], Path]


@pytest.fixture
def write(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Write:
    """A function that writes a file and points a variable at it. All other settings are unset."""
    for name in os.environ:
        if name.startswith("OUTBOX_MAIL_"):
            monkeypatch.delenv(name)

    def written(variable: str, content: bytes) -> Path:
        path = tmp_path / variable
        path.write_bytes(content)
        monkeypatch.setenv(f"{variable}_FILE", str(path))
        return path

    return written


@pytest.mark.parametrize(
    "content", [URL.encode(), f"{URL}\n".encode(), f"\ufeff{URL}\r\n".encode(), f"{URL}\r\n".encode("utf-16")]
)
def test_secret_is_read_from_its_file(write: Write, content: bytes) -> None:
    write("OUTBOX_MAIL_DATABASE_URL", content)
    assert load_settings().database_url.get_secret_value() == URL
    assert read_database_url() == URL


def test_every_secret_setting_supports_a_file(write: Write) -> None:
    written = {
        "database_url": URL,
        "broker_url": "redis://:hunter2@127.0.0.1:6379/0",
        "broker_sentinel_password": "hunter2",
        "provider_url": "smtp://u:hunter2@127.0.0.1:587",
        "dkim_keys": "example.com:s1:base64:hunter2,\nexample.com:s2:base64:hunter2",
        "console_password": " hunter2 ",
    }
    assert written.keys() <= SECRETS
    for name, secret in written.items():
        write(f"OUTBOX_MAIL_{name.upper()}", secret.replace("\n", "\r\n").encode())
    settings = load_settings()
    assert {name: getattr(settings, name).get_secret_value() for name in written} == written
    assert "hunter2" not in f"{settings} {settings!r} {settings.model_dump()} {settings.model_dump_json()}"
    assert "hunter2" not in repr(load_provider_config(settings))


def test_duplicate_or_missing_secret_fails_startup(write: Write, monkeypatch: pytest.MonkeyPatch) -> None:
    path = write("OUTBOX_MAIL_DATABASE_URL", URL.encode())
    monkeypatch.setenv("OUTBOX_MAIL_DATABASE_URL", URL)
    assert load_settings().database_url.get_secret_value() == URL
    assert read_database_url() == URL
    monkeypatch.setenv("OUTBOX_MAIL_DATABASE_URL", f"{URL}2")
    for read in (load_settings, read_database_url):
        with pytest.raises(
            ConfigurationError, match="OUTBOX_MAIL_DATABASE_URL_FILE are both set, with different"
        ) as caught:
            read()
        assert "hunter2" not in str(caught.value)
    monkeypatch.setenv("OUTBOX_MAIL_DATABASE_URL", "")
    assert load_settings().database_url.get_secret_value() == URL

    path.write_text("\n")
    with pytest.raises(ConfigurationError, match=f"OUTBOX_MAIL_DATABASE_URL_FILE: {path} is empty"):
        load_settings()
    path.unlink()
    with pytest.raises(ConfigurationError, match=f"OUTBOX_MAIL_DATABASE_URL_FILE: {path} does not exist"):
        load_settings()
    # The variable holds the secret instead of a path.
    for secret in (URL, "hunter2", "/hunter2", "/hunter2/3==", f"/{'hunter2' * 100}/3=="):
        monkeypatch.setenv("OUTBOX_MAIL_DATABASE_URL_FILE", secret)
        with pytest.raises(ConfigurationError, match="FILE: the file ") as caught:
            load_settings()
        assert "hunter2" not in str(caught.value)


def test_named_provider_url_supports_a_file(write: Write, tmp_path: Path) -> None:
    file = tmp_path / "providers.toml"
    file.write_text('[providers.main]\nurl_variable = "OUTBOX_MAIL_PROVIDER_MAIN_URL"')
    write("OUTBOX_MAIL_PROVIDER_MAIN_URL", b"smtp://u:hunter2@127.0.0.1:587\n")
    named = load_provider_config(load_settings(database_url=URL, providers=str(file)))
    assert named.urls == {"main": "smtp://u:hunter2@127.0.0.1:587"}
