"""Inspect a Django project without importing Django."""

import os
from pathlib import Path


def is_django_project() -> bool:
    """Return whether this process runs in a Django project, whose ``templates`` folder may belong to Django."""
    return bool(os.environ.get("DJANGO_SETTINGS_MODULE")) or Path("manage.py").is_file()
