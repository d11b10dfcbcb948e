"""Runs ``catch_up()`` on Django models: ``python -m tests.support.django_sync.catch_up_case URL``."""

import sys
from urllib.parse import urlsplit

import django
import psycopg
from django.conf import settings

from outbox_mail import emit
from outbox_mail.sync import Kind, Sync
from tests.support.catch_up_locks import ROWS, UnusedApi, check_application_is_no_deadlock_victim

URL = sys.argv[1]
PARTS = urlsplit(URL)
settings.configure(
    INSTALLED_APPS=["tests.support.django_sync"],
    DATABASES={
        "default": {
            "ENGINE": "django.db.backends.postgresql",
            "NAME": PARTS.path[1:],
            "USER": PARTS.username,
            "PASSWORD": PARTS.password,
            "HOST": PARTS.hostname,
            "PORT": PARTS.port,
        }
    },
    DEFAULT_AUTO_FIELD="django.db.models.BigAutoField",
)
django.setup()

from django.db import connection  # noqa: E402

from tests.support.django_sync.models import Customer  # noqa: E402

sync = Sync("erp", UnusedApi, [Kind("customer", Customer, lambda customer: {"name": customer.name})])


def catch_up_in_thread():
    try:
        return sync.catch_up()
    finally:
        connection.close()


def check_save_after_the_snapshot_under_repeatable_read():
    saves = [("customer", 5)]

    def save_first(execute, sql, *arguments):
        if "outbox_event_entities AS e" in sql and saves:
            with psycopg.connect(URL) as application:
                emit(application, "customer.seen", {}, entity=saves.pop())
        return execute(sql, *arguments)

    connection.connection.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
    with connection.execute_wrapper(save_first):
        assert sync.repair().emitted == ROWS
    assert saves == []


with connection.schema_editor() as editor:
    editor.create_model(Customer)
Customer.objects.bulk_create(Customer(id=id_) for id_ in range(1, ROWS + 1))
check_application_is_no_deadlock_victim(URL, catch_up_in_thread)
check_save_after_the_snapshot_under_repeatable_read()
print("passed")
