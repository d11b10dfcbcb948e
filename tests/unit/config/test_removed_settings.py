"""A former setting is reported like any unknown name, and is never taken for a misspelling."""

import pytest

from outbox_mail.config import django_settings, environment
from outbox_mail.errors import ConfigurationError
from outbox_mail.settings import Settings

NAMES = ["OUTBOX_MAIL_SUPPRESSION", "OUTBOX_MAIL_FEEDBACK_EVENTS"]


@pytest.mark.parametrize("name", NAMES)
def test_variable_is_ignored_with_a_warning(
    name: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Each warning is logged once in a process, and other tests expect this one too.
    monkeypatch.setattr(environment, "_warn_about_unknown_names", environment._warn_about_unknown_names.__wrapped__)

    environment.check_setting_names({name: "true"}, Settings.model_fields, {})

    assert f"{name} (removed: " in caplog.text


@pytest.mark.parametrize("name", NAMES)
def test_django_setting_is_refused_without_a_suggestion(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(django_settings, "list_django_settings", lambda: [name])

    with pytest.raises(ConfigurationError, match="Remove it, because"):
        django_settings.check_django_setting_names(Settings.model_fields)
