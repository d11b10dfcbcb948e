"""A Django project's Celery app that reports errors by email in every usual way. Its admin's address is refused."""

import logging
import os
from logging.handlers import QueueHandler, QueueListener
from queue import SimpleQueue

import django
import sentry_sdk
from celery import Celery, signals
from django.conf import settings
from django.core.mail import mail_admins
from psycopg.conninfo import conninfo_to_dict
from sentry_sdk.integrations.logging import LoggingIntegration
from sentry_sdk.transport import Transport

from outbox_mail.celery import register_tasks

_DATABASE = conninfo_to_dict(os.environ["SHOP_DATABASE_URL"])

settings.configure(
    ADMINS=["refused@example.com"],
    SERVER_EMAIL="shop@example.com",
    SECRET_KEY="test",
    EMAIL_BACKEND="outbox_mail.django.EmailBackend",
    DATABASES={
        "default": {"ENGINE": "django.db.backends.postgresql", "NAME": _DATABASE.pop("dbname"), "OPTIONS": _DATABASE}
    },
    LOGGING={
        "version": 1,
        "disable_existing_loggers": False,
        "handlers": {
            "console": {"class": "logging.StreamHandler"},
            "mail_admins": {"class": "django.utils.log.AdminEmailHandler", "level": os.environ["REPORT_LEVEL"]},
        },
        "loggers": {"py.warnings": {"propagate": False}},
        "root": {"handlers": ["console", "mail_admins"], "level": "INFO"},
    },
)
django.setup()
if os.environ.get("REPORT_THROUGH_QUEUE"):
    mail_handler, records = logging.root.handlers.pop(), SimpleQueue()
    logging.root.addHandler(QueueHandler(records))
    QueueListener(records, mail_handler, respect_handler_level=True).start()

app = Celery("shop", broker=os.environ["OUTBOX_MAIL_BROKER_URL"])
app.conf.worker_hijack_root_logger = False
register_tasks(app)


class PrintingTransport(Transport):
    def capture_envelope(self, envelope) -> None:
        if envelope.get_event():
            os.write(2, b"reported to Sentry\n")


sentry_sdk.init(transport=PrintingTransport(), integrations=[LoggingIntegration(event_level=logging.ERROR)])


@signals.setup_logging.connect
def keep_djangos_logging(**_) -> None:
    pass


@signals.task_failure.connect
@signals.task_retry.connect
def report_task(sender, **_) -> None:
    mail_admins(f"{sender.name} did not succeed", "See the log.")


@app.task(name="shop.log_error")
def log_error() -> None:
    logging.getLogger("shop").error("the shop has a problem")
