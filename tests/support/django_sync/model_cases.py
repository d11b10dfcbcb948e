"""A Sync reads Django's models, whatever their managers, keys and inheritance are. Each case is rolled back."""

import pytest
from asgiref.sync import async_to_sync
from django.db import connection, models
from django.test import TestCase, override_settings
from django.test.utils import isolate_apps

from outbox_mail import InvalidRequestError
from outbox_mail.sync import Kind, Ref, Sync, SyncCounts
from outbox_mail.testing.syncs import run_sync
from tests.support.django_sync.library.models import Contract, Folder, Note
from tests.support.django_sync.models import Address, Company, Customer, Order, VipCustomer
from tests.support.django_sync.store.erp import execute
from tests.support.memory_erp import MemoryErp


def describe_customer(customer):
    if customer.name == "Broken":
        execute("SELECT 1 / 0")
    return {"name": customer.name}


def describe_order(order):
    return {
        "customer": Ref("customer", order.customer_id),
        "lines": [line.quantity for line in order.lines.all()],
        "city": order.address.city if hasattr(order, "address") else None,
        "status": order.status,
    }


KINDS = [
    Kind("customer", Customer, describe_customer),
    Kind("order", Order, describe_order, children=["lines", "address"], when=lambda order: order.status != "draft"),
]


class ReplicaRouter:
    """The test case fails any query on the replica."""

    def db_for_read(self, _model, **_hints):
        return "replica"

    def db_for_write(self, _model, **_hints):
        return "default"


class ModelCases(TestCase):
    def start(self, kinds=KINDS):
        erp = MemoryErp("")
        sync = Sync("crm", erp.api, kinds)
        sync.install(connection)
        return erp, sync

    def test_run_sync_sends_rows_that_were_saved_before_it_added_the_triggers(self):
        erp = MemoryErp("")
        Customer.objects.create(id=7)

        assert run_sync(Sync("crm", erp.api, KINDS)).get_row("customer", 7).outcome == "sent"
        assert execute("SHOW enable_seqscan") == [("on",)]

    def test_children_move_and_a_default_manager_hides_nothing(self):
        erp, sync = self.start()
        customer = VipCustomer.objects.create(id=7)
        first, second = Order.objects.create(id=1, customer=customer), Order.objects.create(id=2)
        line = first.lines.create(quantity=1)
        first.lines.create(quantity=2)
        Address.objects.create(order=first, city="Izmir")
        Order.objects.create(id=3, status="draft")
        erp.run(sync)
        assert erp.read("order", "city") == {"1": "Izmir", "2": None}
        assert erp.get_record("order", 1)["customer"] == erp.get_record("customer", 7)["id"]

        line.order = second
        line.save()
        first.lines.all().delete()
        customer.name = "Hidden"
        customer.save()
        erp.run(sync)
        assert erp.read("order", "lines") == {"1": [], "2": [1]}
        assert erp.read("customer", "name") == {"7": "Hidden"}

        customer.logins += 1
        customer.save(update_fields=["logins"])
        assert run_sync(sync).rows == []
        assert sync.catch_up() == SyncCounts(checked=4)

        customer.delete()
        erp.run(sync)
        assert [record["reference"] for record in erp.records.values()] == ["2"]

    def test_failing_query_in_a_mapping_fails_only_its_row(self):
        erp, sync = self.start()
        Customer.objects.bulk_create([Customer(id=1, name="Broken"), Customer(id=2)])

        assert run_sync(sync).get_row("customer", 1).error.code == "sync_mapping_failed"
        assert erp.read("customer", "name") == {"2": "Ada"}

    @override_settings(DATABASE_ROUTERS=[ReplicaRouter()])
    def test_mapping_reads_from_the_primary(self):
        def describe(address):
            order = address.order
            return {"text": f"{order.customer.name} {order.watchers.count()} {Order.objects.count()}"}

        erp, sync = self.start([Kind("address", Address, describe, related=["order.customer"])])
        Address.objects.create(id=1, order=Order.objects.create(customer=Customer.objects.create()))
        erp.run(sync)

        Customer.objects.update(name="Bea")

        erp.run(sync)
        assert erp.read("address", "text") == {"1": "Bea 0 1"}
        assert Customer.objects.all().db == "replica"

    def test_receiving_and_linking(self):
        erp, sync = self.start()
        erp.records[None, "customer", "88"] = {"id": "88", "reference": None, "name": "Theirs"}
        first, second, third = [Order.objects.create(id=id_) for id_ in (1, 2, 3)]
        erp.run(sync)
        erp.writes.clear()

        with sync.receiving(connection, "order", 1):
            first.lines.create(quantity=1)
        with sync.receiving(connection, "order", 2):
            second.delete()

        async def receive():
            async with sync.areceiving(connection, "order", 3):
                third.status = "delivered"
                await third.asave()
            await Customer.objects.acreate(id=8, name="Theirs")
            await sync.alink(connection, "customer", 8, 88)
            await Customer.objects.aupdate(name="Ours")

        async_to_sync(receive)()
        erp.run(sync)
        assert erp.writes == [("update", "customer", {"name": "Ours"})]

    def test_multi_table_and_proxy_inheritance(self):
        def describe_company(company):
            return {"text": f"{company.name} {company.tax_code}", "orders": company.order_set.count()}

        def describe_contract(contract):
            return {"text": f"{contract.company.name} {contract.company.tax_code} {contract.witness.name}"}

        erp, sync = self.start(
            [
                Kind("vip", VipCustomer, describe_customer),
                Kind("company", Company, describe_company, related=["order_set"]),
                Kind("contract", Contract, describe_contract, related=["company", "witness"]),
            ]
        )
        company = Company.objects.create(id=1, name="Acme", tax_code="A")
        contract = Contract.objects.create(company=company, witness=VipCustomer.objects.create(id=2))
        erp.run(sync)

        for rows, fields, text in [
            (Company.objects, {"tax_code": "B"}, "Acme B Ada"),
            (Customer.objects.filter(id=1), {"name": "Apex"}, "Apex B Ada"),
            (Customer.objects.filter(id=2), {"name": "Bea"}, "Apex B Bea"),
        ]:
            rows.update(**fields)
            erp.run(sync)
            assert erp.read("company", "text") == {"1": text[:6]}
            assert erp.read("contract", "text") == {str(contract.pk): text}
        Order.objects.create(customer_id=1)
        erp.run(sync)
        assert erp.read("company", "orders") == {"1": 1}
        with self.assertNumQueries(1), pytest.raises(InvalidRequestError, match="does not exist"):
            sync.find_unsent_fields(connection, "company", 2)
        assert connection.queries[-1]["sql"].endswith('OF "django_sync_company", "django_sync_customer"')

        company.delete(keep_parents=True)
        erp.run(sync)
        assert erp.read("vip", "name") == {"1": "Apex", "2": "Bea"}
        assert len(erp.records) == 2

    def test_self_referential_paths_with_text_keys(self):
        def describe(folder):
            grandparent = folder.parent and folder.parent.parent
            return {"family": [grandparent and grandparent.name, *(each.name for each in folder.folders.all())]}

        erp, sync = self.start([Kind("folder", Folder, describe, children=["folders"], related=["parent.parent"])])
        paths = ["/", '/ä, "b"', "NULL"]
        for path, name, parent in zip(paths, "abc", [None, *paths], strict=False):
            Folder.objects.create(path=path, name=name, parent_id=parent)
        erp.run(sync)

        for path, fields, families in [
            (paths[0], {"name": "A"}, [[None, "b"], [None, "c"], ["A"]]),
            (paths[2], {"name": "C"}, [[None, "b"], [None, "C"], ["A"]]),
            (paths[1], {"parent": None}, [[None], [None, "C"], [None]]),
        ]:
            Folder.objects.filter(path=path).update(**fields)
            erp.run(sync)
            assert erp.read("folder", "family") == dict(zip(paths, families, strict=True))

    def test_generic_relation_as_children(self):
        def describe(contract):
            return {"notes": [note.text for note in contract.notes.all()]}

        erp, sync = self.start([Kind("contract", Contract, describe, children=["notes"])])
        company = Company.objects.create()
        contract = Contract.objects.create(company=company, witness_id=company.pk)
        erp.run(sync)

        Note.objects.bulk_create([Note(subject=contract, text="signed"), Note(subject=company, text="other")])

        erp.run(sync)
        assert erp.read("contract", "notes") == {str(contract.pk): ["signed"]}

    @isolate_apps("tests.support.django_sync")
    def test_what_cannot_be_watched_is_refused(self):
        class Moment(models.Model):
            at = models.DateTimeField(primary_key=True)

        class Meeting(Moment):
            pass

        class Booking(Meeting):
            code = models.TextField(primary_key=True)

        for kind, problem in [
            (Kind("order", Order, dict, children=["line_set"]), "Order has no relation 'line_set'"),
            (Kind("order", Order, dict, related=["customer.name"]), "Customer has no relation 'name'"),
            (Kind("note", Note, dict, related=["subject"]), "Note has no relation 'subject'"),
            (Kind("company", Company, dict, related=["contracts.notes"]), "columns of different types"),
            (Kind("meeting", Meeting, dict), "not an integer, a string or a UUID"),
            (Kind("booking", Booking, dict), "has another primary key"),
        ]:
            with pytest.raises(InvalidRequestError, match=problem):
                Sync("crm", MemoryErp("").api, [kind])
