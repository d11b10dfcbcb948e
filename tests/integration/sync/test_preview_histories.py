"""After any history of saves and clerks' actions, the workers do exactly what a preview has said."""

from itertools import count
from random import Random

import pytest

from tests.support.erp_shop import BulkErp, build_batched_kinds
from tests.support.local_erp_shop import shop
from tests.support.previewed_shop import PhoneErp, check_preview, previewed

__all__ = ["previewed", "shop"]

pytestmark = pytest.mark.release


class BulkPhoneErp(PhoneErp, BulkErp):
    pass


class History:
    def __init__(self, shop, seed):
        self.shop, self.erp, self.random, self.numbers = shop, shop.erp, Random(seed), count(1)
        self.customers, self.orders = [], []

    def add_customer(self):
        id_ = next(self.numbers)
        for _ in range(self.random.choice([0, 0, 0, 1, 1, 2])):
            self.erp.add("customers", name="The clerk's", phone=f"0{id_}")
        if self.random.random() < 0.1:
            self.erp.add("customers", name="A stranger", phone=None, reference=str(id_))
        self.shop.save("customer", id_, phone=f"0{id_}")
        self.customers.append(id_)

    def add_order(self):
        self.orders.append(id_ := next(self.numbers))
        status = self.random.choice(["open", "open", "draft"])
        self.shop.save("order", id_, customer_id=self.random.choice(self.customers), status=status)

    def change_customer(self):
        change = self.random.choice([self.shop.save, self.shop.receive])
        change("customer", self.random.choice(self.customers), name=f"Name {next(self.numbers)}")

    def change_order(self):
        fields = self.random.choice(
            [{"note": str(next(self.numbers))}, {"customer_id": self.random.choice(self.customers)}]
        )
        self.shop.save("order", self.random.choice(self.orders), **fields)

    def change_without_event(self):
        sql = "UPDATE shop_customer SET name = name || '!' WHERE id = %s"
        self.shop.connection.execute(sql, [self.random.choice(self.customers)])

    def delete_order(self):
        if len(self.orders) > 1:
            self.shop.delete("order", self.orders.pop(self.random.randrange(len(self.orders))))

    def act_as_clerk(self):
        records = self.erp.tables["customers"]
        if len(records) > 1:
            first, second = self.random.sample(list(records), 2)
            self.erp.edit("customers", first, name=f"Edited {next(self.numbers)}")
            if self.random.random() < 0.4:
                reference = records.pop(second)["reference"]
                if self.random.random() < 0.5:
                    # The survivor is no other row's, because two rows that repair one record overwrite each other.
                    self.erp.add("customers", name="The survivor", phone=None, reference=reference)

    def play(self):
        self.add_customer()
        self.add_order()
        steps = [self.add_customer, self.add_order, self.change_customer, self.change_order]
        for step in self.random.choices([*steps, self.change_without_event, self.delete_order, self.act_as_clerk], k=8):
            step()


@pytest.mark.parametrize("seed", range(12))
def test_workers_do_what_the_preview_said(previewed, seed):
    previewed.erp._find_error = lambda *_: None  # No preview can foresee a rejection.
    previewed.deploy(*build_batched_kinds(10 if seed % 2 else 1), api=BulkPhoneErp)
    history = History(previewed, seed)

    for is_repair in (False, False, False, True, False):
        history.play()
        check_preview(previewed, repair=is_repair)
