"""Inspect a Django project without importing Django."""

import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

from outbox_mail.config.environment import DJANGO_SETTINGS, PREFIX, clean_environment_value

_TRUE_WORDS: Final = frozenset({"1", "on", "t", "true", "y", "yes"})
_READ_SETTINGS: Final = sorted(PREFIX + name for name in DJANGO_SETTINGS)
UNREAD_SETTINGS_CHECK_ID: Final = "outbox_mail.W008"
UNREAD_SETTINGS_ADVICE: Final = (
    "Move each to an environment variable of the project and its workers, or correct its name. "
    f"The only Django settings with this prefix are {', '.join(_READ_SETTINGS)}"
)


def is_django_project() -> bool:
    """Return whether this process runs in a Django project, whose ``templates`` folder may belong to Django."""
    return bool(os.environ.get("DJANGO_SETTINGS_MODULE")) or Path("manage.py").is_file()


def describe_unread_settings() -> str:
    """Name the ``OUTBOX_MAIL_*`` Django settings that have no effect, or return an empty string if there are none.

    Only settings that this process has loaded are seen. Their values are never shown, because they may be secrets.
    """
    conf = sys.modules.get("django.conf")
    if conf is None or not conf.settings.configured:
        return ""
    # The underscore also finds a dict named OUTBOX_MAIL, which is how many Django apps are configured.
    names = [name for name in dir(conf.settings) if f"{name}_".startswith(PREFIX) and name not in _READ_SETTINGS]
    unread = [name for name in names if not _matches_variable(getattr(conf.settings, name), os.environ.get(name, ""))]
    return f"outbox-mail ignores these Django settings: {', '.join(unread)}" if unread else ""


def _matches_variable(setting: object, variable: str) -> bool:
    """Return whether a setting has a variable's value, as text or as converted by helpers such as ``env.int()``."""
    text = clean_environment_value(variable)
    match setting:
        case str() | None:
            return (setting or "") in {variable, text}
        case bool():
            return bool(text) and setting == (text.lower() in _TRUE_WORDS)
        case int() | float():
            with suppress(ValueError):
                return setting == float(text)
        case Path():
            return setting == Path(text)
        case list() | tuple():
            return [str(item).strip() for item in setting] == [item.strip() for item in text.split(",") if item]
    return False
