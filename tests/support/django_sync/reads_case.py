"""Finds what the mappings of Django models read: ``python -m tests.support.django_sync.reads_case URL``."""

import sys
from urllib.parse import urlsplit

import django
from django.conf import settings

from outbox_mail.sync import Kind, Sync
from outbox_mail.sync.reads.unlisted import find_unlisted_reads
from tests.support.memory_erp import MemoryErp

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
)
django.setup()

from django.core.management import call_command  # noqa: E402

from tests.support.django_sync.models import Customer, Line, Order  # noqa: E402

API = MemoryErp(URL).api


def find_paths(model, read, **listed):
    kind = Kind("row", model, lambda row: {"value": str(read(row))}, **listed)
    paths, tables = find_unlisted_reads(Sync("erp", API, [kind]).source, kind)
    assert tables == set(), tables
    return paths


call_command("migrate", run_syncdb=True, verbosity=0)
order = Order.objects.create(customer=Customer.objects.create())
Line.objects.create(order=order, quantity=1)

assert find_paths(Order, lambda row: row.customer_id) == set()
assert find_paths(Order, lambda row: row.customer.name) == {"customer"}
assert find_paths(Order, lambda row: row.customer.name, related=["customer"]) == set()
assert find_paths(Order, lambda row: hasattr(row, "address")) == {"address"}
assert find_paths(Order, lambda row: list(row.lines.all())) == {"lines"}
assert find_paths(Order, lambda row: [line.order.status for line in row.lines.all()], children=["lines"]) == set()
assert find_paths(Order, lambda row: list(row.watchers.all()), related=["customer"]) == {"watchers"}
assert find_paths(Order, lambda row: list(row.watchers.all())) == {"watchers"}
assert find_paths(Order, lambda row: list(row.watchers.all()), children=["watchers"]) == set()
assert find_paths(Line, lambda row: row.order.customer.name, related=["order"]) == {"order.customer"}
print("passed")
