"""The triggers that ``migrate`` has installed see every way in which Django changes a row."""

from pathlib import Path

from django.core.management import call_command
from django.db import connection, transaction
from django.db.migrations.loader import MigrationLoader
from django.test import TestCase, TransactionTestCase
from django.test.utils import CaptureQueriesContext
from psycopg import IsolationLevel
lazy import store_migrations

from outbox_mail.sync import Kind, Sync
from outbox_mail.testing.syncs import run_sync
from tests.support.django_sync.shared.models import Brand
from tests.support.django_sync.store.erp import erp, execute, sync
from tests.support.django_sync.store.models import Line, Order, Payment, Product, Tag

MIGRATION = """
from django.db import migrations

class Migration(migrations.Migration):
    dependencies = [("store", "0001_initial")]
    operations = [
        migrations.RenameField("line", "order", "sale"),
        migrations.RemoveField("product", "brand"),
        migrations.DeleteModel("payment"),
    ]
"""


def place_first_order():
    erp.records.clear()
    product = Product.objects.create(id=1, name="Tea", brand=Brand.objects.create(id=1, name="Rize"))
    Order.objects.create(id=1).lines.create(product=product, quantity=2)
    erp.run(sync)
    return product


class WriteCases(TestCase):
    def test_every_kind_of_write_reaches_the_erp(self):
        product = place_first_order()
        hot, new = Tag.objects.bulk_create([Tag(id=1, name="hot"), Tag(id=2, name="new")])
        upsert = {"update_conflicts": True, "unique_fields": ["id"], "update_fields": ["name"]}
        steps = [
            (lambda: product.tags.set([new]), "product", "tags", ["new"]),
            (lambda: hot.products.add(product), "product", "tags", ["hot", "new"]),
            (lambda: Tag.objects.update(name="old"), "product", "tags", ["old", "old"]),
            (lambda: Product.objects.bulk_create([Product(id=1, name="Mate")], **upsert), "tag", "products", ["Mate"]),
            (Brand(id=1, name="Assam").save, "order", "lines", [[2, "Mate", "Assam"]]),
            (Brand(id=1).delete, "product", "brand", None),
            (Payment(id=1, order_id=1, cents=5).save, "payment", "cents", 5),
            (Order(id=1).delete, "payment", "cents", None),
        ]

        for change, kind, field, value in steps:
            change()
            erp.run(sync)
            assert erp.read(kind, field).get("1") == value, (kind, field, erp.records)
        assert sync.catch_up().emitted == 0

    def test_order_with_five_lines_takes_one_query_for_each_row(self):
        erp.records.clear()

        with CaptureQueriesContext(connection) as queries:
            order = Order.objects.create()
            for quantity in range(5):
                order.lines.create(quantity=quantity)

        assert len(queries) == 6
        erp.run(sync)
        assert len(erp.get_record("order", order.pk)["lines"]) == 5
        assert execute("SELECT count(*) FROM outbox_events") == [(1,)]


class CommitCases(TransactionTestCase):
    def test_flush_leaves_no_change_for_the_next_test(self):
        Order.objects.create()

        call_command("flush", interactive=False)

        assert run_sync(sync).rows == []

    def test_sync_reads_committed_rows_if_the_default_is_serializable(self):
        self.addCleanup(connection.close)
        connection.ensure_connection()
        connection.connection.isolation_level = IsolationLevel.SERIALIZABLE

        place_first_order()

        assert erp.read("product", "brand") == {"1": "Rize"}
        with sync.source.orm.begin():
            assert execute("SHOW transaction_isolation") == [("read committed",)]
        with transaction.atomic(), sync.receiving(connection, "order", 1):
            assert execute("SHOW transaction_isolation") == [("serializable",)]

    def test_migrations_rename_and_drop_watched_columns_in_both_directions(self):
        place_first_order()
        file = Path(store_migrations.__file__).with_name("0002_change.py")
        file.write_text(MIGRATION)
        self.addCleanup(file.unlink)

        call_command("migrate", verbosity=0)
        # The previous release's triggers name columns that are gone.
        execute("UPDATE store_line SET quantity = 3; UPDATE store_product SET name = 'Mate'")
        order = MigrationLoader(connection).project_state().apps.get_model("store", "Order")
        kind = Kind("order", order, lambda row: {"lines": [x.quantity for x in row.lines.all()]}, children=["lines"])
        next_sync = Sync("erp", erp.api, [kind])
        next_sync.install(connection)
        erp.run(next_sync)
        assert erp.read("order", "lines") == {"1": [3]}
        execute("UPDATE store_line SET quantity = 4")
        erp.run(next_sync)
        assert erp.read("order", "lines") == {"1": [4]}

        call_command("migrate", "store", "0001", verbosity=0)
        erp.run(sync)
        assert (erp.read("order", "lines"), erp.read("product", "name")) == ({"1": [[4, "Mate", None]]}, {"1": "Mate"})

        call_command("migrate", "store", "zero", verbosity=0)
        Brand.objects.update(name="Assam")
        call_command("migrate", "store", "0001", verbosity=0)
        Line.objects.create(order=Order.objects.create(id=2), quantity=5)
        assert run_sync(sync).get_row("order", 2).outcome == "sent"
