"""A ``Sync`` finds its state in a schema that is not on the application's search path."""

from outbox_mail.operations.schema.role_script import build_roles_sql
from tests.support.separate_schema import SCHEMA, database_url
from tests.support.stored_sync import REJECTED_NAME, Shop, shop

__all__ = ["database_url", "shop"]


def test_sync_works_with_the_real_roles_in_a_separate_schema(shop: Shop) -> None:
    shop.connection.execute(build_roles_sql(SCHEMA).encode())
    shop.deploy(has_accounts=True)
    shop.save("customer", "1", name=REJECTED_NAME, account="acme")
    shop.save("order", "1", parent_id="1", account="acme")
    shop.save("invoice", "1", parent_id="1", account="acme")
    assert shop.deliver() == []
    assert [wait.entity[0] for wait in shop.get_status("invoice", "1", "acme").waiting_for] == ["customer", "order"]

    shop.save("customer", "1", name="Ada")
    assert [method for method, _ in shop.deliver()] == ["create"] * 3
    shop.connection.execute("UPDATE shop_order SET note = 'urgent'")

    assert shop.sync.catch_up().emitted == 1
    assert shop.deliver() == [("update", {"note": "urgent"})]
