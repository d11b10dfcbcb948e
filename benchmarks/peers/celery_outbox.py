"""The ``manage.py`` of a minimal django-celery-outbox project.

``DATABASE_URL`` and ``BROKER_URL`` come from the environment.
"""

import os
import sys
from urllib.parse import urlsplit

from celery import Celery
from django.conf import settings
from django.core.management import execute_from_command_line

# Imported again under its own name by the setting below: this file's folder is the first on the path.
app = Celery("peer", broker=os.environ["BROKER_URL"])
app.conf.task_ignore_result = True


def main() -> None:
    """Run one management command."""
    database = urlsplit(os.environ["DATABASE_URL"])
    settings.configure(
        INSTALLED_APPS=["django_celery_outbox"],
        CELERY_OUTBOX_APP="celery_outbox.app",
        DATABASES={
            "default": {
                "ENGINE": "django.db.backends.postgresql",
                "NAME": database.path.lstrip("/"),
                "USER": database.username,
                "PASSWORD": database.password,
                "HOST": database.hostname,
                "PORT": database.port,
                # Otherwise the relay reconnects twice for every batch.
                "CONN_MAX_AGE": None,
            }
        },
        USE_TZ=True,
        LOGGING={"version": 1, "disable_existing_loggers": False, "root": {"level": "WARNING"}},
    )
    execute_from_command_line(sys.argv)


if __name__ == "__main__":
    main()
