"""``manage.py outbox_mail …``: the command ``outbox-mail`` with the project's own database."""

from __future__ import annotations

import os
import sys
from pathlib import Path

from django.core.management.base import BaseCommand

from outbox_mail.cli.main import run
from outbox_mail.django.database import outbox_url
from outbox_mail.mail.templates.sources import NONE_NEEDED


class Command(BaseCommand):
    """Hands everything behind its name on, options included."""

    help = "Run outbox-mail with this project's database, such as: manage.py outbox_mail run"

    def run_from_argv(self, argv: list[str]) -> None:
        """``argv`` is that of ``manage.py``."""
        if not os.environ.get("OUTBOX_MAIL_DATABASE_URL_FILE"):
            os.environ.setdefault("OUTBOX_MAIL_DATABASE_URL", outbox_url())
        if not Path("templates").is_dir():
            # Else the setting's own default would be missed.
            os.environ.setdefault("OUTBOX_MAIL_TEMPLATES", NONE_NEEDED)
        sys.argv = ["outbox-mail", *argv[2:]]
        run()
