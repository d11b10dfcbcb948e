"""Runs the cases of a Sync with Django models: ``python -m tests.support.django_sync.cases URL plain|tenants``."""

import asyncio
import sys
from contextlib import nullcontext
from urllib.parse import urlsplit

import django
import pytest
from asgiref.sync import sync_to_async
from django.conf import settings

from outbox_mail import InvalidRequestError, set_current_account_function
from outbox_mail.sync import Kind, Ref, Sync, SyncCounts
from tests.support.memory_erp import MemoryErp

URL, HAS_TENANTS = sys.argv[1], sys.argv[2] == "tenants"
PARTS = urlsplit(URL)
settings.configure(
    INSTALLED_APPS=["tests.support.django_sync", *(["django.contrib.contenttypes"] if HAS_TENANTS else [])],
    DATABASES={
        "default": {
            "ENGINE": "django_tenants.postgresql_backend" if HAS_TENANTS else "django.db.backends.postgresql",
            "NAME": PARTS.path[1:],
            "USER": PARTS.username,
            "PASSWORD": PARTS.password,
            "HOST": PARTS.hostname,
            "PORT": PARTS.port,
        }
    },
    DEFAULT_AUTO_FIELD="django.db.models.BigAutoField",
)
settings.DATABASES["archive"] = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
django.setup()

from django.db import connection, connections, transaction  # noqa: E402
from django.test.utils import CaptureQueriesContext  # noqa: E402

from tests.support.django_sync.models import Address, Company, Customer, Line, Order, VipCustomer  # noqa: E402

if HAS_TENANTS:
    from django_tenants.utils import schema_context

    from outbox_mail.django.tenants import get_current_account

    set_current_account_function(get_current_account)


def describe_customer(customer):
    if customer.name == "Broken":
        with connection.cursor() as cursor:
            cursor.execute("SELECT 1 / 0")
    return {"name": customer.name}


def describe_order(order):
    return {
        "customer": Ref("customer", order.customer_id),
        "lines": [line.quantity for line in order.lines.all()],
        "city": order.address.city if hasattr(order, "address") else None,
        "status": order.status,
    }


erp = MemoryErp(URL)
sync = Sync(
    "erp",
    erp.api,
    [
        Kind("customer", Customer, describe_customer),
        Kind("order", Order, describe_order, children=["lines", "address"], when=lambda order: order.status != "draft"),
    ],
    account_context=schema_context if HAS_TENANTS else None,
)
sync.watch()
sync.watch()


def create_tables(schema):
    with connection.cursor() as cursor:
        cursor.execute(f"CREATE SCHEMA IF NOT EXISTS {schema}")
    with schema_context(schema) if HAS_TENANTS else nullcontext(), connection.schema_editor() as editor:
        for model in (Customer, Company, Order, Line, Address):
            editor.create_model(model)


def check_saves():
    with transaction.atomic():
        customer = VipCustomer.objects.create(id=7)
        first, second = Order.objects.create(id=1, customer=customer), Order.objects.create(id=2)
        line = first.lines.create(quantity=1)
        first.lines.create(quantity=2)
        Address.objects.create(order=first, city="Izmir")
    assert erp.deliver(sync) == []
    assert erp.get_record("order", 1)["city"] == "Izmir"
    assert erp.get_record("order", 1)["customer"] == erp.get_record("customer", 7)["id"]

    line.order = second
    line.save()
    first.lines.all().delete()
    customer.name = "Hidden"
    customer.save()
    assert erp.deliver(sync) == []
    assert [erp.get_record("order", id_)["lines"] for id_ in (1, 2)] == [[], [1]]
    assert erp.get_record("customer", 7)["name"] == "Hidden"

    notes = erp.list_notes()
    customer.logins += 1
    customer.save(update_fields=["logins"])
    Order.objects.create(id=3, status="draft").delete()
    assert erp.list_notes() == notes
    assert sync.catch_up() == SyncCounts(checked=3)


def check_bulk_statements_and_cascades():
    with transaction.atomic():
        Customer.objects.bulk_create([Customer(id=10)])
        Order.objects.bulk_create([Order(id=10, customer_id=10)])
        Line.objects.bulk_create([Line(order_id=10, quantity=number) for number in range(200)])
        sync.changed(connection, "customer", [10])
        sync.changed(connection, "order", ["10"])
    assert erp.deliver(sync) == []
    assert len(erp.get_record("order", 10)["lines"]) == 200

    erp.writes.clear()
    with CaptureQueriesContext(connection) as queries:
        Customer.objects.get(id=10).delete()
    assert len(queries) < 60  # The order is not read again for each line.
    assert erp.deliver(sync) == []
    assert sorted(erp.writes) == [("delete", "customer", "10"), ("delete", "order", "10")]


def check_failing_query_in_the_mapping():
    with transaction.atomic():
        broken = Customer.objects.create(id=20, name="Broken")
        Customer.objects.create(id=21)
    assert [code for code, _ in erp.deliver(sync)] == ["sync_mapping_failed"]
    assert erp.get_record("customer", 21)["name"] == "Ada"
    broken.name = "Corrected"
    broken.save()
    assert erp.deliver(sync) == []


def check_receiving():
    erp.records[None, "customer", "88"] = {"id": "88", "reference": None, "name": "Theirs"}
    erp.records[None, "customer", "89"] = {"id": "89", "reference": None, "name": "Theirs"}
    erp.writes.clear()
    with sync.receiving(connection):
        order = Order.objects.get(id=1)
        order.status = "shipped"
        order.save()
        Order.objects.get(id=2).delete()
        sync.link(connection, "customer", Customer.objects.create(id=30, name="Theirs").pk, 88)

    async def receive():
        async with sync.areceiving(connection):
            order.status = "delivered"
            await order.asave()
            await Customer.objects.acreate(id=31, name="Theirs")
        await sync.alink(connection, "customer", 31, "89")
        await Customer.objects.filter(id=30).aupdate(name="Ours")
        await sync.achanged(connection, "customer", [30])
        await sync_to_async(connections.close_all)()

    asyncio.run(receive())
    assert erp.deliver(sync) == []
    assert erp.writes == [("update", "customer", {"name": "Ours"})]


def check_subclass_with_its_own_table():
    company = Company.objects.create(id=40)
    erp.deliver(sync)
    company.delete()
    assert erp.deliver(sync) == []
    assert erp.writes[-1] == ("delete", "customer", "40")


def check_other_database():
    with connections["archive"].schema_editor() as editor:
        editor.create_model(Customer)
    notes = erp.list_notes()
    Customer.objects.using("archive").create(id=50)
    assert erp.list_notes() == notes


def check_unsupported_models():
    for children in (["watchers"], ["line_set"]):
        with pytest.raises(InvalidRequestError, match="through model"):
            Sync("erp", erp.api, [Kind("order", Order, describe_order, children=children)])


def check_tenants():
    for schema in ("oak", "elm"):
        create_tables(schema)
        with schema_context(schema), transaction.atomic():
            Customer.objects.bulk_create([Customer(id=1, name=schema), Customer(id=2, name="unlinked")])
            Order.objects.create(id=1, customer_id=1)
    assert erp.deliver(sync) == []
    for schema in ("oak", "elm"):
        customer = erp.get_record("customer", 1, schema)
        assert (customer["name"], erp.get_record("order", 1, schema)["customer"]) == (schema, customer["id"])
    with schema_context("oak"):
        assert sync.catch_up() == SyncCounts(checked=3, emitted=1)
    assert sync.repair(account="elm") == SyncCounts(checked=3, emitted=3)
    assert erp.deliver(sync) == []
    assert len(erp.records) == 6


if HAS_TENANTS:
    check_tenants()
else:
    create_tables("public")
    check_saves()
    check_bulk_statements_and_cascades()
    check_failing_query_in_the_mapping()
    check_receiving()
    check_subclass_with_its_own_table()
    check_other_database()
    check_unsupported_models()
print("passed")
