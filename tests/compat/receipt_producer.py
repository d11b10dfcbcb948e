"""Enqueues receipts with whichever version of the package is on the import path, and prints that package's location.

Standard input is a JSON object with the URL of a ``database``, a template ``folder`` and the ``templates`` to use.
Each template is enqueued twice: once with its manifest and once without.
"""

import json
import sys
from datetime import UTC, date, datetime
from decimal import Decimal

import psycopg

import outbox_mail
from outbox_mail.manifests import Manifests

PARAMETERS = {
    "price": Decimal("15.00"),
    "due_on": date(2031, 7, 1),
    "paid_at": datetime(2031, 6, 2, 9, 30, 5, 123456, tzinfo=UTC),
    "nickname": None,
    "order": {"shipping": {"fee": Decimal("4.90"), "city": "İzmir"}, "lines": [{"sku": "MUG", "count": 2}]},
    "voucher": Decimal("7.50"),
}


def main(database: str, folder: str, templates: list[str]) -> None:
    with psycopg.connect(database) as connection:
        for template in templates:
            for manifests in (None, Manifests(folder)):
                outbox_mail.enqueue(
                    connection,
                    to=("Yılmaz, Ayşe", "ayse@example.com"),
                    cc=[("Ben", "ben@example.com"), "cem@example.com"],
                    template=template,
                    parameters=PARAMETERS,
                    sensitive=["voucher"],
                    manifests=manifests,
                )
    print(json.dumps(outbox_mail.__file__))


if __name__ == "__main__":
    main(**json.load(sys.stdin))
