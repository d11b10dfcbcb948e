"""Read the ``OUTBOX_MAIL_*`` settings in a Django project's ``settings.py``. The environment overrides them.

Django is imported only if ``DJANGO_SETTINGS_MODULE`` is set, and never by a producer.
"""

import os
import sys
from collections.abc import Collection
from importlib import import_module
from typing import Any, Final
lazy import difflib
lazy from email.headerregistry import Address

from outbox_mail.config.environment import DJANGO_SETTINGS, PREFIX, REMOVED_SETTINGS
from outbox_mail.errors import ConfigurationError
lazy from outbox_mail.config.module_loader import add_working_directory_to_path

_MODULE_VARIABLE: Final = "DJANGO_SETTINGS_MODULE"
_EXPORTED_VARIABLE: Final = "_OUTBOX_MAIL_EXPORTED_MODULE"
"""Names the module whose settings a parent process has added to the environment."""


def read_variable(name: str) -> str:
    """Return one setting as text, from the environment or the Django settings that this process has loaded."""
    value = os.environ.get(name)
    if value is not None:
        return value
    setting = getattr(_get_loaded_settings(), name, None)
    if setting is None or _is_overridden(name):
        return ""
    return _format_setting(name, setting)


def list_django_settings() -> list[str]:
    """Return the names of the Django settings that have our prefix. Loads ``DJANGO_SETTINGS_MODULE`` if it is set."""
    # The underscore also finds a dict named OUTBOX_MAIL, which is how many Django apps are configured.
    return [name for name in dir(_load_settings()) if f"{name}_".startswith(PREFIX)]


def read_django_variables() -> dict[str, str]:
    """Return the variables that the Django settings add to the environment."""
    names = [name for name in list_django_settings() if name.removeprefix(PREFIX) not in DJANGO_SETTINGS]
    settings = _get_loaded_settings()
    values = {name: getattr(settings, name) for name in names}
    # Workers must be allowed to read the store that the email backend writes to.
    if store := getattr(settings, f"{PREFIX}ATTACHMENT_STORE", None):
        values.setdefault(f"{PREFIX}ATTACHMENT_STORES", store)
    return {
        name: _format_setting(name, value)
        for name, value in values.items()
        if value is not None and not _is_overridden(name)
    }


def export_django_settings() -> None:
    """Add the Django settings to the environment, so that the services that this process starts need not load them.

    They may be unable to, because only ``manage.py`` knows how to import some projects.
    """
    os.environ.update(read_django_variables())
    if module := os.environ.get(_MODULE_VARIABLE):
        os.environ[_EXPORTED_VARIABLE] = module


def check_django_setting_names(settings: Collection[str]) -> None:
    """Raise ``ConfigurationError`` if a Django setting has our prefix, but is neither in ``settings`` nor Django's."""
    known = {*map(str.upper, settings), *DJANGO_SETTINGS, "SCHEMA"}
    problems = []
    for name in list_django_settings():
        # A project may copy any variable to its settings, such as one that a providers file refers to.
        if (short := name.removeprefix(PREFIX)) not in known and name not in os.environ:
            close = difflib.get_close_matches(short, known, 1, cutoff=0.8)
            hint = f" Did you mean {PREFIX}{close[0]}?" if close else ""
            if short in REMOVED_SETTINGS:
                hint = f" Remove it, because {REMOVED_SETTINGS[short]}."
            problems.append(f"{name} in Django's settings: there is no such setting.{hint}")
    if problems:
        raise ConfigurationError(f"{' '.join(problems)} Fix the spelling, or use another prefix for your own settings.")


def _get_loaded_settings() -> Any:
    conf = sys.modules.get("django.conf")
    if conf is None:
        return None
    # Every enqueue() looks for several settings, and Django's lazy proxy would double the cost of each.
    loaded = conf.settings._wrapped  # noqa: SLF001 - override_settings() replaces it too
    return None if loaded is conf.empty else loaded


def _load_settings() -> Any:
    module = os.environ.get(_MODULE_VARIABLE)
    if module and module != os.environ.get(_EXPORTED_VARIABLE) and _get_loaded_settings() is None:
        add_working_directory_to_path()
        try:
            # Django imports the module when a setting is first read.
            _ = import_module("django.conf").settings.DEBUG
        except Exception as error:
            # Without the settings, a staging service could email customers.
            raise ConfigurationError(
                f"DJANGO_SETTINGS_MODULE: {module} can't be loaded because importing it raised "
                f"{type(error).__name__}: {error}. Start the service where the project can be imported, or unset the "
                "variable if the environment has all of the outbox's settings"
            ) from error
    return _get_loaded_settings()


def _is_overridden(name: str) -> bool:
    """Return whether the environment has the setting. For a secret, ``NAME`` and ``NAME_FILE`` are one setting."""
    other = name.removesuffix("_FILE") if name.endswith("_FILE") else f"{name}_FILE"
    return name in os.environ or name.lower() in os.environ or bool(os.environ.get(other))


def _format_setting(name: str, value: object) -> str:
    """Return a value as its environment variable would give it."""
    if isinstance(value, (list, tuple, set, frozenset)):
        items = [_format_setting(name, item) for item in value]
        if any("," in item for item in items):
            raise ConfigurationError(f"{name} in Django's settings: an item has a comma. List each item separately")
        return ",".join(items)
    if isinstance(value, (str, int, float, os.PathLike, Address)):
        return str(value)
    raise ConfigurationError(
        f"{name} in Django's settings: its type is {type(value).__name__}. "
        "Use a string, a number, a boolean, a path or a list of these"
    )
