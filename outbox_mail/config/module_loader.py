"""Imports the application modules named in the configuration."""

import os
import sys
from contextlib import suppress
from importlib import import_module
from types import ModuleType

from outbox_mail import service
from outbox_mail.errors import ConfigurationError


def load_module(name: str) -> ModuleType:
    """Import a module, also searching the working directory. Raises ``ConfigurationError`` on failure."""
    add_working_directory_to_path()
    try:
        return _import_with_django_models(name)
    except ConfigurationError:
        raise
    except Exception as error:
        raise ConfigurationError(
            f"{name} can't be loaded because importing it raised {type(error).__name__}: {error}. "
            "Check that the module and its dependencies are installed and can be imported"
        ) from error


def add_working_directory_to_path() -> None:
    """Let imports find the application's modules in the working directory."""
    # Celery searches the working directory, and the other commands must find the same modules.
    if not {"", here := os.getcwd()} & set(sys.path):  # noqa: PTH109 - sys.path contains strings
        # A checkout on the path has top-level ``tasks`` and ``relay``; the application's own modules take precedence.
        checkout = str(service.FOLDER)
        sys.path.insert(sys.path.index(checkout) if checkout in sys.path else len(sys.path), here)


def _import_with_django_models(name: str) -> ModuleType:
    """Import a module that may use a Django project's models, at the top or inside its functions.

    The module comes first, because it may prepare the environment and call ``django.setup()`` itself.
    """
    if not os.environ.get("DJANGO_SETTINGS_MODULE"):
        return import_module(name)
    try:
        module = import_module(name)
    except Exception as error:
        if type(error).__name__ != "AppRegistryNotReady":
            raise
        _load_django_apps()
        return import_module(name)
    # The module may have no use for Django, and the project need not be installed in this process.
    with suppress(Exception):
        _load_django_apps()
    return module


def _load_django_apps() -> None:
    """Do what ``django.setup()`` does for models, without replacing the service's logging configuration."""
    apps, settings = import_module("django.apps").apps, import_module("django.conf").settings
    if not apps.loading:
        apps.populate(settings.INSTALLED_APPS)
