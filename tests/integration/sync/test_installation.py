"""A Sync's triggers are installed as a guest would, and whatever changed without them is found."""

import threading
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import replace

import psycopg
import pytest
from sqlalchemy import Column, Integer, Text, create_engine, event
from sqlalchemy.orm import declarative_base, sessionmaker

from outbox_mail.errors import ConfigurationError, InvalidRequestError
from outbox_mail.sync import Kind, Sync
from outbox_mail.sync.capture.drain import Drain
from outbox_mail.sync.capture.installation import restore_triggers
from outbox_mail.testing.waiting import wait_until
from tests.support.erp_shop import KINDS, Erp
from tests.support.handles import driver_url
from tests.support.local_erp_shop import LocalShop, shop
from tests.support.logins import build_role_url

__all__ = ["shop"]

TENANT = ContextVar("tenant", default="")


def list_watched_tables(connection) -> list[str]:
    sql = """SELECT DISTINCT relname FROM pg_trigger JOIN pg_class c ON c.oid = tgrelid
        WHERE starts_with(tgname, 'outbox_sync_') ORDER BY 1"""
    return [name for (name,) in connection.execute(sql)]


def list_changes(connection) -> list[tuple[str, str, str | None]]:
    return connection.execute("SELECT type, value, account FROM outbox_sync_changes ORDER BY id").fetchall()


def list_events(connection) -> list[str]:
    sql = "SELECT replace(entity_id, chr(31), '/') FROM outbox_events ORDER BY position"
    return [entity for (entity,) in connection.execute(sql)]


def install(sync: Sync) -> None:
    with sync.source.orm.begin() as handle:
        sync.install(handle)


@pytest.fixture
def build_sync(database_url):
    """Return a function that builds a Sync of one table, whose sessions set ``app.tenant``."""
    engines = []

    def build(table: str, *, role: str | None = None, **options) -> Sync:
        class Note(declarative_base()):
            __tablename__ = table
            id = Column(Integer, primary_key=True)
            text = Column(Text)

        def set_tenant(connection):
            connection.exec_driver_sql("SELECT set_config('app.tenant', %s, true)", (TENANT.get(),))

        engines.append(
            create_engine(driver_url(build_role_url(role, database_url) if role else database_url, "psycopg"))
        )
        sessions = sessionmaker(engines[-1])
        event.listen(sessions, "after_begin", lambda _session, _transaction, connection: set_tenant(connection))
        return Sync("erp", Erp, [Kind("note", Note, lambda row: {"text": row.text})], sessions=sessions, **options)

    yield build
    for engine in engines:
        engine.dispose()


@contextmanager
def enter_tenant(account: str):
    with TENANT.set(account):
        yield


def test_first_installation_loads_nothing(shop: LocalShop) -> None:
    shop.connection.execute("INSERT INTO shop_customer (id, name) VALUES (7, 'Ada')")

    shop.deploy()
    shop.save("customer", 8)

    assert shop.deliver() == []
    assert list(shop.read_records()) == [("customer", 8)]


@pytest.mark.parametrize(
    "sabotage", ["ALTER TABLE {0} DISABLE TRIGGER USER", "ALTER TABLE {0} ENABLE REPLICA TRIGGER {1}"]
)
def test_rows_that_changed_without_their_triggers_are_compared(shop: LocalShop, sabotage: str, caplog) -> None:
    shop.deploy_with_first_order()
    sql = "SELECT tgname FROM pg_trigger WHERE tgrelid = 'shop_line'::regclass AND tgname LIKE 'outbox_sync%update'"
    shop.connection.execute(sabotage.format("shop_line", shop.connection.execute(sql).fetchone()[0]))
    shop.connection.execute("UPDATE shop_line SET quantity = 9")
    assert list_changes(shop.connection) == []

    assert restore_triggers(shop.sync.source) == []

    assert [each.table for each in caplog.records if each.message == "sync_triggers_created"] == ["public.shop_line"]
    assert shop.deliver() == []
    assert [line["quantity"] for line in shop.get_record("order", 42)["lines"]] == [9]
    assert restore_triggers(shop.sync.source) == list_changes(shop.connection) == []


def test_only_install_drops_the_triggers_and_changes_of_another_release(shop: LocalShop) -> None:
    shop.deploy_with_first_order()
    smaller = Sync("erp", Erp, [KINDS["customer"], replace(KINDS["order"], children=())], sessions=shop.sessions)
    shop.connection.execute("UPDATE shop_product SET stock = 1; UPDATE shop_customer SET phone = '1'")

    restore_triggers(smaller.source)
    Drain(smaller.source).run()
    assert len(list_watched_tables(shop.connection)) == 5
    assert list_changes(shop.connection) == [("saved", "1", "")]

    install(smaller)
    assert list_watched_tables(shop.connection) == ["shop_customer", "shop_order"]
    assert list_changes(shop.connection) == []


def test_installation_never_queues_the_application(shop: LocalShop) -> None:
    sync = Sync("erp", Erp, list(KINDS.values()), sessions=shop.sessions)
    is_trying = "SELECT FROM pg_stat_activity WHERE wait_event = 'PgSleep' AND datname = current_database()"

    with psycopg.connect(shop.database_url) as slow:
        slow.execute("INSERT INTO shop_payment (cents) VALUES (1)")
        with pytest.raises(ConfigurationError, match="shop_payment"):
            install(sync)
        assert list_watched_tables(shop.connection) == []

        installer = threading.Thread(target=install, args=[sync])
        installer.start()
        wait_until(lambda: shop.connection.execute(is_trying).rowcount, 30)
        # A writer that queued behind the installer would wait until the slow transaction ended.
        shop.connection.execute("INSERT INTO shop_payment (cents) VALUES (2); INSERT INTO shop_customer VALUES (7)")
        assert list_watched_tables(shop.connection) == []
    installer.join()

    assert len(list_watched_tables(shop.connection)) == 5


def test_role_that_may_not_create_triggers_reports_them_until_they_exist(connection, build_sync) -> None:
    connection.execute("CREATE TABLE note (id int PRIMARY KEY, text text); GRANT SELECT, UPDATE ON note TO PUBLIC")
    source = build_sync("note", role="producer").source

    for _ in range(2):
        [error] = restore_triggers(source)
        assert "install()" in str(error)
        assert list_changes(connection) == [("unwatched", "public.note", "")]

    connection.execute("GRANT TRIGGER ON note TO PUBLIC")
    assert restore_triggers(source) == list_changes(connection) == []
    assert list_watched_tables(connection) == ["note"]


def test_write_that_names_a_partition_is_noticed(connection, build_sync) -> None:
    name = "it's 100% :$alter$ {a}"
    connection.execute(f"""CREATE TABLE "{name}" (id int PRIMARY KEY, text text) PARTITION BY RANGE (id);
        CREATE TABLE rest PARTITION OF "{name}" DEFAULT""")
    sync = build_sync(name)
    install(sync)

    connection.execute(f"""INSERT INTO "{name}" VALUES (1, 'a'); INSERT INTO rest VALUES (2, 'b')""")
    assert list_changes(connection) == [("saved", "1", ""), ("saved", "2", "")]
    Drain(sync.source, raises=True).run()

    assert list_events(connection) == ["1", "2"]


def test_view_is_refused(connection, build_sync) -> None:
    connection.execute("CREATE VIEW note AS SELECT 1 AS id, 'a' AS text")

    with pytest.raises(ConfigurationError, match="view"):
        install(build_sync("note"))


@pytest.fixture
def secured_table(connection) -> None:
    connection.execute("""CREATE TABLE note (id int PRIMARY KEY, text text, tenant text);
        ALTER TABLE note ENABLE ROW LEVEL SECURITY; GRANT ALL ON note TO PUBLIC;
        CREATE POLICY own ON note USING (tenant = current_setting('app.tenant', true))""")


@pytest.mark.usefixtures("secured_table")
def test_write_without_the_account_setting_waits_for_catch_up(connection, build_sync) -> None:
    sync = build_sync("note", role="producer", account_context=enter_tenant, account_setting="app.tenant")
    install(sync)
    with connection.transaction():
        connection.execute("SET LOCAL app.tenant = 'oak'; INSERT INTO note VALUES (1, 'a', 'oak')")
    connection.execute("INSERT INTO note VALUES (2, 'b', 'elm')")

    Drain(sync.source, raises=True).run()
    sync.catch_up(account="oak")
    assert list_events(connection) == ["oak/1"]
    assert list_changes(connection) == [("saved", "2", None)]

    sync.catch_up(account="elm")
    Drain(sync.source, raises=True).run()
    assert list_events(connection) == ["oak/1", "elm/2"]
    assert list_changes(connection) == []


@pytest.mark.usefixtures("secured_table")
def test_row_level_security_that_the_sync_does_not_know_is_not_silent(connection, build_sync) -> None:
    with pytest.raises(ConfigurationError, match="account_setting"):
        install(build_sync("note", account_context=enter_tenant))
    with pytest.raises(InvalidRequestError, match="account_context"):
        build_sync("note", account_setting="app.tenant")

    sync = build_sync("note", role="producer")
    install(sync)
    connection.execute("INSERT INTO note VALUES (1, 'a', 'oak')")
    Drain(sync.source, raises=True).run()

    # The worker cannot see the row either, so the event becomes a dead letter.
    assert list_events(connection) == ["1"]
