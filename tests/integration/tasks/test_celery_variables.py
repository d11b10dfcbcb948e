"""The environment variables of the application's own Celery app."""

import os

import pytest

from outbox_mail.config.celery_variables import hide_ignored_variables, resolve_broker_url
from outbox_mail.errors import ConfigurationError
from outbox_mail.settings import load_settings


def test_celery_broker_url_is_only_a_fallback(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("OUTBOX_MAIL_BROKER_URL", raising=False)
    unset = load_settings(database_url="postgresql://127.0.0.1:1/x")
    monkeypatch.setenv("CELERY_BROKER_URL", "redis://127.0.0.1:1/0")
    assert resolve_broker_url(unset) == "redis://127.0.0.1:1/0"

    for name in ("CELERY_BROKER_WRITE_URL", "CELERY_BROKER_URL"):
        monkeypatch.setenv(name, "amqp://127.0.0.1:1")
        with pytest.raises(ConfigurationError, match=name):
            resolve_broker_url(unset)


def test_hidden_variables_are_restored(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CELERY_RESULT_BACKEND", "django-db")

    with hide_ignored_variables():
        assert "CELERY_RESULT_BACKEND" not in os.environ

    assert os.environ["CELERY_RESULT_BACKEND"] == "django-db"
