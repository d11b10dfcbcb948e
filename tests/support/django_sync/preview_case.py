"""Previews a Sync of Django models: ``python -m tests.support.django_sync.preview_case URL FOLDER``.

Only Django's settings name the database and the destinations file.
"""

import sys
from pathlib import Path
from urllib.parse import urlsplit

import django
from django.conf import settings

from outbox_mail import set_current_account_function
from outbox_mail.sync import Kind, Ref, Sync
from tests.support.memory_erp import MemoryErp

URL, FILE = sys.argv[1], Path(sys.argv[2]) / "destinations.toml"
PARTS = urlsplit(URL)
FILE.write_text('[destinations.erp]\ncall = "__main__:sync"\nevents = ["sync.erp.*"]\n')
settings.configure(
    INSTALLED_APPS=["tests.support.django_sync", "django.contrib.contenttypes", "outbox_mail.django"],
    DATABASES={
        "default": {
            "ENGINE": "django_tenants.postgresql_backend",
            "NAME": PARTS.path[1:],
            "USER": PARTS.username,
            "PASSWORD": PARTS.password,
            "HOST": PARTS.hostname,
            "PORT": PARTS.port,
        }
    },
    OUTBOX_MAIL_DESTINATIONS=str(FILE),
)
django.setup()

from django.db import connection  # noqa: E402
from django_tenants.utils import schema_context  # noqa: E402

from outbox_mail.django.tenants import get_current_account  # noqa: E402
from tests.support.django_sync.models import Customer, Order  # noqa: E402

set_current_account_function(get_current_account)
erp = MemoryErp(URL)
kinds = [
    Kind("customer", Customer, lambda row: {"name": row.name}),
    Kind("order", Order, lambda row: {"customer": Ref("customer", row.customer_id)}),
]
sync = Sync("erp", erp.api, kinds, account_context=schema_context)

for schema in ("oak", "elm"):
    with connection.cursor() as cursor:
        cursor.execute(f"CREATE SCHEMA {schema}")
    with schema_context(schema):
        with connection.schema_editor() as editor:
            editor.create_model(Customer)
            editor.create_model(Order)
        Order.objects.create(id=1, customer=Customer.objects.create(id=1, name=schema))

with schema_context("oak"):
    preview = sync.preview()
changes = []
for change in preview:
    assert connection.schema_name == "public"
    assert not connection.in_atomic_block
    changes.append((change.action, change.account, change.id, [each.row for each in change.fields.values()]))
assert changes == [("create", "oak", 1, ["oak"]), ("create", "oak", 1, [Ref("customer", "1")])], changes

sync.catch_up(account="elm")
assert erp.deliver(sync) == []
erp.get_record("customer", 1, "elm")["name"] = "Edited"
[change] = sync.preview(repair=True, account="elm")
assert (change.action, change.fields["name"].row, change.fields["name"].record) == ("update", "elm", "Edited")
print("passed")
