"""A Sync in a project with django-tenants, where each tenant has a store and all share the brands."""

from contextlib import contextmanager

from django.db import connection
from django.test import TransactionTestCase
from django_tenants.utils import schema_context

from outbox_mail.sync import SyncCounts
from tests.support.django_sync.shared.models import Brand, Client
from tests.support.django_sync.store.erp import erp, execute, sync
from tests.support.django_sync.store.models import Order, Payment, Product


@contextmanager
def create_tenants(*names):
    for name in names:
        Client(schema_name=name).save(verbosity=0)
    try:
        yield names
    finally:
        connection.set_schema_to_public()
        execute(f"DROP SCHEMA IF EXISTS {', '.join(names)} CASCADE")


class TenantCases(TransactionTestCase):
    def setUp(self):
        erp.records.clear()
        self.enterContext(create_tenants("oak", "elm"))
        Brand.objects.create(id=1, name="Rize")
        for name in ("oak", "elm"):
            with schema_context(name):
                Product.objects.create(id=1, name=name, brand_id=1)
                Payment.objects.create(id=1, order=Order.objects.create(id=1), cents=5)
        erp.run(sync)

    def test_tenants(self):
        # Creating tenants takes most of the time, so the checks share them.
        self.check_tenants_with_equal_keys_share_only_their_related_rows()
        self.check_changes_of_a_dropped_tenant_are_deleted()

    def check_tenants_with_equal_keys_share_only_their_related_rows(self):
        for name in ("oak", "elm"):
            assert erp.read("product", "name", name) == {"1": name}
            assert erp.read("payment", "order", name) == {"1": erp.get_record("order", 1, name)["id"]}

        Brand.objects.update(name="Assam")
        with schema_context("oak"):
            Order.objects.all().delete()
        with schema_context("elm"), sync.receiving(connection, "payment", 1):
            Payment.objects.update(cents=6)
        erp.run(sync)

        assert erp.read("product", "brand", "oak") == erp.read("product", "brand", "elm") == {"1": "Assam"}
        assert (erp.read("payment", "cents", "oak"), erp.read("payment", "cents", "elm")) == ({}, {"1": 5})
        with schema_context("elm"):
            assert sync.catch_up() == SyncCounts(checked=3)
        assert sync.repair(account="elm") == SyncCounts(checked=3, emitted=3)
        erp.run(sync)

    def check_changes_of_a_dropped_tenant_are_deleted(self):
        execute("UPDATE oak.store_product SET name = 'Tea'; UPDATE elm.store_product SET name = 'Tea'")
        Client.objects.get(schema_name="oak").delete(force_drop=True)
        Brand.objects.update(name="Uva")
        erp.writes.clear()

        erp.run(sync)

        assert erp.writes == [("update", "product", {"name": "Tea", "brand": "Uva"})]
        assert erp.read("product", "name", "oak") == {"1": "oak"}
        assert execute("SELECT * FROM outbox_mail.outbox_sync_changes") == []
