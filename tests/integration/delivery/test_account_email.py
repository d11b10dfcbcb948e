"""An account's own provider and the configured providers do not affect each other's email."""

from __future__ import annotations

import sys
from dataclasses import replace
from types import SimpleNamespace

import pytest

from outbox_mail import SmtpAccount
from outbox_mail.mail.outbox import MAIL
from outbox_mail.operations.holds import pause_resume
from outbox_mail.operations.holds.scope import HoldScope
from outbox_mail.outbox.signals import Accepted
from outbox_mail.runtime.wiring import build_email_delivery
from outbox_mail.settings import Settings
from outbox_mail.testing.sink import Sink, SinkBehaviour
from tests.support.circuits import age_failures
from tests.support.logins import build_role_url
from tests.support.thread_pools import submit_batch, wait_for_summary


@pytest.fixture
def shop(harness, database_url, monkeypatch):
    """A worker with a shared server, on which only the account ``acme`` has its own."""
    with Sink() as shared, Sink(SinkBehaviour(credentials=("acme", "right"))) as own:
        acme = SmtpAccount(
            host="127.0.0.1", port=own.port, tls="none", allow=["127.0.0.1"], username="acme", password="right"
        )
        accounts = {"acme": acme}
        monkeypatch.setitem(sys.modules, "tenants", SimpleNamespace(find=accounts.get))
        monkeypatch.setattr("outbox_mail.mail.accounts.lookups._REFRESH_SECONDS", 0)
        settings = Settings(
            database_url=build_role_url("worker", database_url),
            provider_url=shared.url,
            account_provider="tenants:find",
            templates=(str(harness.folder),),
            suppression=True,
        )
        harness.delivery.database.close()
        harness.delivery = build_email_delivery(settings, harness.delivery.signals, process="worker")
        yield SimpleNamespace(shared=shared, own=own, accounts=accounts, acme=acme)
        harness.delivery.dispatch.close()


def list_holds(harness):
    return [value for (value,) in harness.connection.execute("SELECT value FROM outbox_holds WHERE until IS NULL")]


@pytest.mark.parametrize("keeps_server", [pytest.param(True, marks=pytest.mark.quick), False])
def test_wrong_password_holds_one_account_until_its_settings_change(harness, shop, keeps_server):
    shop.accounts["acme"] = replace(shop.acme, password="wrong")
    ids = [harness.enqueue(account=account) for account in ("acme", "acme", "bolt", None)]
    harness.deliver(*ids)
    assert [state.status for state in harness.fetch_states(*ids)] == ["PENDING", "PENDING", "SENT", "SENT"]
    assert list_holds(harness) == ["account/acme"]

    shop.accounts["acme"] = shop.acme if keeps_server else None
    harness.advance_time()
    harness.run_relay_round()
    harness.run_relay_round()

    assert (len(shop.own.accepted), len(shop.shared.accepted)) == ((2, 2) if keeps_server else (0, 4))
    assert list_holds(harness) == []
    assert [each.account for each in harness.signals if isinstance(each, Accepted)] == ["bolt", None, "acme", "acme"]


def test_email_held_for_a_wrong_password_outlasts_the_age_limit(harness, shop):
    shop.accounts["acme"] = replace(shop.acme, password="wrong")
    id_ = harness.enqueue(account="acme")
    harness.deliver(id_)

    age_failures(harness.connection, MAIL, harness.delivery.retry_policy.max_failing_seconds)
    harness.advance_time()
    harness.run_relay_round()

    assert harness.connection.execute("SELECT status, claims FROM email_messages").fetchall() == [("PENDING", 2)]
    assert list_holds(harness) == ["account/acme"]


def test_pause_of_the_shared_provider_spares_an_account_with_its_own(harness, shop, start):
    pause_resume.pause(harness.connection, HoldScope.PROVIDER, "smtp", reason="migration", by="test")
    pool = start(4)

    # The second time, the worker knows each account's provider before the claim.
    for _ in range(2):
        ids = [harness.enqueue(account=account) for account in ("acme", "bolt", None)]
        wait_for_summary(submit_batch(pool, harness.delivery, *ids))
        assert [harness.fetch_row(id_)["hold_id"] is None for id_ in ids] == [True, False, False]

    assert (len(shop.own.accepted), len(shop.shared.accepted)) == (2, 0)


def test_rate_of_an_account_applies_from_its_first_emails(harness, shop, start):
    shop.accounts["acme"] = replace(shop.acme, rate_per_second=0.001)
    ids = [harness.enqueue(account=account) for account in ("acme", "acme", "acme", "bolt", "bolt")]

    wait_for_summary(submit_batch(start(4, max_wait_seconds=0), harness.delivery, *ids))

    assert (len(shop.own.accepted), len(shop.shared.accepted)) == (1, 2)


@pytest.mark.usefixtures("shop")
def test_only_a_configured_provider_can_suppress_an_address(harness):
    for account in ("acme", "bolt"):
        harness.deliver(harness.enqueue(to=f"refused-{account}@example.com", account=account))

    suppressed = harness.connection.execute("SELECT address FROM email_suppressions").fetchall()
    assert suppressed == [("refused-bolt@example.com",)]
