"""The code in "Manage accounts" works as written, with a real service and the least-privilege roles."""

import os
import re
import subprocess
import sys
import threading
from contextlib import contextmanager
from types import SimpleNamespace

import psycopg
import pytest
from psycopg.rows import namedtuple_row

from outbox_mail import Account, emit, enqueue, get_email_statuses, get_event_statuses
from outbox_mail.accounts import list_held_accounts
from outbox_mail.mail.templates.storage.sources import EMPTY_SOURCE
from outbox_mail.testing.apis.server import ApiServer
from outbox_mail.testing.sink import Sink, SinkBehaviour
from outbox_mail.testing.waiting import wait_until
from tests.support.company_api import CompanyApi
from tests.support.guides import GUIDES
from tests.support.logins import build_role_url

PAGE = (GUIDES / "manage-accounts.md").read_text()
SNIPPETS = dict(re.findall(r"<!-- tested: ([\w-]+) -->\n```\w+\n(.*?)```", PAGE, re.DOTALL))
ACME = Account("acme")

APPLICATION = """
import os, psycopg
from outbox_mail import DestinationAccount, SmtpAccount

def read(columns, account):
    with psycopg.connect(os.environ["SHOP_URL"]) as connection:
        return connection.execute(f"SELECT {columns} FROM tenants WHERE slug = %s", [account]).fetchone()

def find_provider(account):
    port, password = read("port, password", account)
    return SmtpAccount(host="127.0.0.1", port=port, username=account, password=password, sender="shop@acme.example",
        tls="none", allow=["127.0.0.1"])

def find_settings(account):
    url, token = read("url, token", account)
    return DestinationAccount(url=url, headers={"Authorization": token}, allow=["127.0.0.1"])

def send(event, client):
    if event.remote_id:
        return client.put(f"documents/{event.remote_id}", json=event.data).json()["id"]
    return client.post("documents", json=event.data).json()["id"]
"""
DESTINATIONS = """
[destinations.books]
url = "{url}"
allow = ["127.0.0.1"]
call = "shop_books:send"
account_settings = "shop_books:find_settings"
events = ["invoice.*"]
per_account = true
"""


class Shop:
    """An application with the tenant ``acme``. Its views have the producer role, and its tasks the console role."""

    def __init__(self, connection, session, database_url, folder):
        self.connection, self.session, self.database_url, self.folder = connection, session, database_url, folder
        connection.execute("""CREATE TABLE tenants AS SELECT 'acme' AS slug, 'owner@acme.example' AS owner_email,
            0 AS port, '' AS password, NULL::text AS url, 'trial' AS token, 'trial' AS company_id""")
        connection.execute("GRANT ALL ON tenants TO outbox_producer")
        self.module = SimpleNamespace(
            find_tenant=lambda _: self.tenant,
            save_mail_settings=lambda session, _, form: self.save(session, **form),
            save_connection=lambda session, _, company_id, token: self.save(
                session, company_id=company_id, token=token
            ),
            save_url=lambda session, _, url: self.save(session, url=url),
        )

    @property
    def tenant(self):
        return self.connection.cursor(row_factory=namedtuple_row).execute("TABLE tenants").fetchone()

    def save(self, session, **values):
        for column, value in values.items():
            session.execute(f"UPDATE tenants SET {column} = %s", [value])

    def save_invoice(self, number, text):
        return emit(self.connection, "invoice.saved", {"text": text}, entity=("invoice", number), account=ACME)

    def read_event(self, id_):
        return get_event_statuses(self.connection, ids=[id_])[0]

    def wait_until_sent(self, id_):
        wait_until(lambda: self.read_event(id_).state == "sent", 30)

    @contextmanager
    def run_service(self, api_url, provider_url="console:"):
        (self.folder / "shop_books.py").write_text(APPLICATION)
        (self.folder / "destinations.toml").write_text(DESTINATIONS.format(url=api_url))
        self.environment = os.environ | {
            "SHOP_URL": self.database_url,
            "PYTHONPATH": str(self.folder),
            "OUTBOX_MAIL_DATABASE_URL": build_role_url("run", self.database_url),
            "OUTBOX_MAIL_PROVIDER_URL": provider_url,
            "OUTBOX_MAIL_DEFAULT_SENDER": "hub@platform.example",
            "OUTBOX_MAIL_ACCOUNT_PROVIDER": "shop_books:find_provider",
            "OUTBOX_MAIL_TEMPLATES": EMPTY_SOURCE,
            "OUTBOX_MAIL_DESTINATIONS": "destinations.toml",
        }
        self.command = [sys.executable, "-c", "from outbox_mail.cli.main import run; run()"]
        with subprocess.Popen([*self.command, "run"], cwd=self.folder, env=self.environment) as service:
            try:
                wait_until(lambda: self.connection.execute("SELECT FROM outbox_event_routes").rowcount, 60)
                yield
            finally:
                service.terminate()


@pytest.fixture
def shop(connection, database_url, tmp_path, monkeypatch):
    monkeypatch.setenv("OUTBOX_MAIL_DATABASE_URL", build_role_url("console", database_url))
    with psycopg.connect(build_role_url("producer", database_url)) as session:
        made = Shop(connection, session, database_url, tmp_path)
        monkeypatch.setitem(sys.modules, "shop_tenants", made.module)
        yield made


def load_snippet(name, **overrides):
    exec(SNIPPETS[name], names := {})
    names.update(overrides)
    return SimpleNamespace(**names)


def test_suspended_tenant_is_paused_in_both_channels_until_it_is_reinstated(shop):
    views = load_snippet("manage-suspend")
    with Sink() as server, ApiServer(CompanyApi()) as api, shop.run_service(api.url):
        shop.save(shop.connection, port=server.port, password="any")
        views.suspend(shop.tenant)
        views.suspend(shop.tenant)
        email = enqueue(shop.connection, to="ada@example.com", subject="Hi", text="Hi", account=ACME)
        event = shop.save_invoice(1, "first")
        wait_until(lambda: shop.read_event(event).state == "paused", 30)
        assert get_email_statuses(shop.connection, ids=[email])[0].state == "paused"
        assert list_held_accounts() == []

        views.reinstate(shop.tenant)
        views.reinstate(shop.tenant)

        shop.wait_until_sent(event)
        assert get_email_statuses(shop.connection, ids=[email])[0].state != "paused"
    entries = shop.connection.execute(
        "SELECT action, channel FROM outbox_journal WHERE done_by = 'billing' ORDER BY id"
    )
    assert entries.fetchall() == [("pause", "mail"), ("pause", "events"), ("resume", "mail"), ("resume", "events")]


def build_impatient_clock(shop):
    """Return a stand-in for ``time``, whose deadline passes once a worker has tried the test email and failed."""
    tried = """SELECT FROM email_messages
        WHERE account = 'acme' AND "to"[1] = 'owner@acme.example' AND claims > 0 AND status = 'PENDING'"""
    clock = SimpleNamespace(monotonic=lambda: 0)

    def sleep(_seconds):
        wait_until(lambda: shop.connection.execute(tried).rowcount, 30)
        clock.monotonic = lambda: 3600

    clock.sleep = sleep
    return clock


def test_tenant_is_told_about_its_server_and_the_button_reports_the_corrected_password(shop):
    behaviour = SinkBehaviour(credentials=("acme", "corrected"))
    with (
        Sink(behaviour) as server,
        Sink() as platform,
        ApiServer(CompanyApi()) as api,
        shop.run_service(api.url, platform.url),
    ):
        shop.save(shop.connection, port=server.port, password="mistyped")
        enqueue(shop.connection, to="ada@example.com", subject="Receipt", text="Hi", account=ACME)
        wait_until(list_held_accounts, 30)
        for _ in range(2):
            load_snippet("manage-held").warn_tenants(shop.session)
        wait_until(lambda: platform.accepted, 30)

        # A real deadline could pass while a worker is sending the email, when it is too late to cancel it.
        impatient = load_snippet("manage-test", time=build_impatient_clock(shop))
        wrong = impatient.save_and_test(shop.session, shop.tenant, {"password": "mistyped again"})
        right = load_snippet("manage-test").save_and_test(shop.session, shop.tenant, {"password": "corrected"})
        wait_until(lambda: len(server.accepted) == 2, 30)

    assert wrong.startswith("The test email was not sent: the server rejected the user name, password or token.")
    assert right == "Your server accepted the test email."
    [warning] = platform.accepted
    assert b"Please check your settings: the server rejected" in warning.data
    assert list_held_accounts() == []
    assert sorted(each.state for each in get_email_statuses(shop.connection, account=ACME, limit=9)) == [
        "cancelled",
        "sent",
        "sent",
    ]


def test_edit_never_overwrites_a_document_of_the_newly_connected_company(shop):
    books = CompanyApi(real={"1": "the accountant's first", "2": "the accountant's second"})
    with ApiServer(books) as api, shop.run_service(api.url):
        shop.wait_until_sent(shop.save_invoice(1, "stored"))
        books.gate = gate = threading.Event()
        in_flight = shop.save_invoice(2, "in flight")
        wait_until(lambda: len(books.documents["trial"]) == 2, 30)

        load_snippet("manage-connect").connect(shop.session, shop.tenant, "real", "real")
        gate.set()
        shop.wait_until_sent(in_flight)
        for number in (1, 2, 1):
            shop.wait_until_sent(shop.save_invoice(number, f"edit of {number}"))

    assert list(books.documents["real"].values()) == [
        "the accountant's first",
        "the accountant's second",
        "edit of 1",
        "edit of 2",
    ]


@pytest.mark.parametrize(("is_same_system", "documents"), [(True, ["edit"]), (False, ["first", "edit"])])
def test_tenant_resolves_its_changed_url(shop, is_same_system, documents):
    with ApiServer(books := CompanyApi()) as api, shop.run_service(api.url):
        shop.save(shop.connection, url=f"{api.url}/old/")
        shop.wait_until_sent(shop.save_invoice(1, "first"))
        shop.save(shop.connection, url=(url := f"{api.url}/new/"))
        edit = shop.save_invoice(1, "edit")
        [held] = wait_for_held_accounts()
        assert (held.account, held.destination, held.error_code) == ("acme", "books", "remote_id_url_changed")
        assert shop.read_event(edit).error == held.error
        assert "outbox-mail" not in held.error
        if is_same_system:
            shop.connection.execute("UPDATE outbox_event_deliveries SET created_at = now() - interval '1 day'")
            doctor = subprocess.run(
                [*shop.command, "doctor"], cwd=shop.folder, env=shop.environment, capture_output=True, check=False
            )
            assert (doctor.returncode, b"acme" in doctor.stdout) == (0, True), doctor.stdout.decode()

        load_snippet("manage-move").change_url(shop.session, shop.tenant, url, is_same_system)

        shop.wait_until_sent(edit)
    assert list(books.documents["trial"].values()) == documents


def wait_for_held_accounts():
    wait_until(list_held_accounts, 30)
    return list_held_accounts()


def test_person_and_then_the_whole_account_are_erased(shop, tmp_path, monkeypatch):
    monkeypatch.setenv("OUTBOX_MAIL_ERASURE_LIST", str(log := tmp_path / "erased.jsonl"))
    tasks, customer = load_snippet("manage-erase"), SimpleNamespace(id=7, email="ada@example.com")
    email = {"to": customer.email, "subject": "Hi", "text": "Hi", "entity": ("customer", 7)}
    own, other = (enqueue(shop.connection, **email, account=Account(name)) for name in ("acme", "bolt"))
    assert not tasks.delete_customer(shop.tenant, customer)
    shop.connection.execute("UPDATE email_messages SET status = 'SENT', sent_at = now()")

    assert tasks.delete_customer(shop.tenant, customer)
    assert str(own) in log.read_text()

    enqueue(shop.connection, to="bob@example.com", subject="Hi", text="Hi", account=ACME)
    shop.save_invoice(1, "first")
    load_snippet("manage-connect").connect(shop.session, shop.tenant, "real", "real")

    assert tasks.delete_my_account(shop.tenant)
    assert shop.connection.execute("SELECT id FROM email_messages").fetchall() == [(other,)]
    assert not shop.connection.execute("SELECT FROM outbox_events UNION SELECT FROM outbox_event_remote_ids").rowcount
