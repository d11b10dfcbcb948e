"""Runs cases in the Django project: ``python -m tests.support.django_sync.runner FOLDER ARGUMENT...``.

The arguments are those of ``manage.py test``, which creates a database of its own beside that of the settings.
"""

import sys
from pathlib import Path

lazy import django
lazy from django.conf import settings
lazy from django.core.management import call_command


def build_django_environment(project: str, database_url: str) -> dict[str, str]:
    return {
        "DJANGO_SETTINGS_MODULE": f"{__package__}.settings",
        "STORE_PROJECT": project,
        "STORE_DATABASE_URL": database_url,
    }


def set_up_project(folder: str) -> None:
    """Load the apps, and write their migrations to the folder."""
    sys.path.append(folder)
    for module in settings.MIGRATION_MODULES.values():
        Path(folder, module).mkdir()
        Path(folder, module, "__init__.py").touch()
    django.setup()
    call_command("makemigrations", *settings.MIGRATION_MODULES, verbosity=0)


if __name__ == "__main__":
    set_up_project(sys.argv[1])
    call_command("test", "--noinput", *sys.argv[2:])
