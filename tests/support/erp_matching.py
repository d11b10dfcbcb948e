"""The shop of ``erp_shop.py``, with customers that have an email and products that have a SKU."""

from collections.abc import Iterator
from dataclasses import replace

from outbox_mail.sync import Kind
from tests.support.erp_shop import KINDS, TABLES, BulkErp, Customer, Product
from tests.support.mock_apis.rest_erp import MockRestErp, Record

_MATCHED_FIELDS = {"customer": "email", "product": "sku"}


def describe_customer(customer: Customer) -> Record:
    return {"name": customer.name, "email": customer.email, "phone": customer.phone, "town": customer.town}


def describe_product(product: Product) -> Record:
    return {"name": product.name, "sku": product.sku}


def build_kinds(batch_size: int = 1) -> list[Kind]:
    fields = {"customer": describe_customer, "product": describe_product}
    return [replace(kind, fields=fields.get(name, kind.fields), batch_size=batch_size) for name, kind in KINDS.items()]


def add_customer(erp: MockRestErp, **fields: object) -> int:
    """Enter a customer as a clerk would, and return the record's id."""
    values = {"name": "Acme Holdings plc", "email": "office@acme.example", "phone": "The clerk's", "town": "Leeds"}
    return erp.add("customers", **values | fields)


class MatchingErp(BulkErp):
    """Finds customers by their email, and products by their SKU."""

    def match(self, kind: str, rows: list[Record]) -> Iterator[tuple[Record, Record]]:
        name = _MATCHED_FIELDS.get(kind)
        if name and (values := [row[name] for row in rows if row[name]]):
            for record in self.client.get(f"{TABLES[kind]}/lookup", params={name: values}).json():
                yield from ((row, record) for row in rows if row[name] == record[name])
