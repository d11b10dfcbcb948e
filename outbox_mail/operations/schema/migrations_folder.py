"""Locate the migration scripts."""

from pathlib import Path

import outbox_mail
from outbox_mail.errors import MigrationError


def find_migrations_folder() -> Path:
    """Return the migrations folder, which is inside the installed package or next to it in a checkout."""
    package = Path(outbox_mail.__file__).parent
    for folder in (package / "migrations", package.parent / "migrations"):
        if (folder / "env.py").is_file():
            return folder
    raise MigrationError(
        f"migrations: the migration scripts were not found in {package}. "
        "The installation is incomplete; reinstall outbox-mail"
    )
