"""A preview makes its requests as a worker would: with the destination's login, accounts and limits."""

import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from outbox_mail.errors import ConfigurationError, ProviderError
from outbox_mail.events.account_settings import DestinationAccount
from outbox_mail.sync import Sync
from outbox_mail.sync.preview import client
from tests.support.erp_shop import KINDS, Erp, format_destination
from tests.support.local_erp_shop import MODULE, RecordingErp, shop
from tests.support.mock_apis.server import Response
from tests.support.previewed_shop import previewed, summarize

__all__ = ["previewed", "shop"]

ROOT = Path(__file__).parents[3]


class SingleErp(Erp):
    references_per_search = 1


@pytest.fixture
def waits(monkeypatch):
    """The waits of the preview, which advance its clock instead of taking time."""
    seconds, start = [], client.time.monotonic()
    monkeypatch.setattr(client, "time", SimpleNamespace(sleep=seconds.append, monotonic=lambda: start + sum(seconds)))
    return seconds


def configure(shop, keys="", *, api=SingleErp, kind=KINDS["customer"], rows=3):
    """Give the shop customers and a Sync, without a worker."""
    for id_ in range(1, rows + 1):
        shop.save("customer", id_, tenant=f"tenant{id_}")
    shop.calls.erp = Sync("erp", api, [kind], sessions=shop.sessions)
    shop.file.write_text(format_destination("erp", shop.erp, f"{MODULE}:erp") + keys)
    return shop.calls.erp


def test_rate_and_retry_after(previewed, waits):
    sync = configure(previewed, "rate_per_second = 0.5")
    assert len(list(sync.preview())) == 3
    assert waits == pytest.approx([2.06, 2.06])

    # The first wait fits into the call's deadline, and the second does not.
    for seconds in (7, 100):
        waits.append(1000)
        previewed.erp.intercept("GET", "customers", lambda _, s=seconds: Response(429, {}, [("Retry-After", str(s))]))
        assert summarize(sync.preview("customer", [1])) == {"customer 1": "create"}
        assert waits[-2:] == [1000, seconds]


def test_outage_is_retried_and_then_raised(previewed, waits):
    sync = configure(previewed, rows=1)
    previewed.erp.lose_response("GET", "customers")
    assert summarize(sync.preview()) == {"customer 1": "create"}

    previewed.erp.handle = lambda _: Response(503)
    with pytest.raises(ProviderError) as raised:
        list(sync.preview())
    assert raised.value.code == "http_503"
    assert waits == [1, 1, 2, 4, 8]


def test_fault_in_the_api_class_is_raised_with_its_cause(previewed):
    sync = configure(previewed, api=type("FaultyErp", (Erp,), {"match": lambda _, __, rows: rows[0]["email"]}))

    with pytest.raises(ProviderError) as raised:
        list(sync.preview())

    assert isinstance(raised.value.__cause__, KeyError)


def test_rejected_lookup_stops_only_its_row(previewed):
    sync, handle = configure(previewed, api=Erp), previewed.erp.handle
    previewed.erp.handle = lambda request: (
        Response(422) if ("reference", "2") in request.query_fields else handle(request)
    )

    assert summarize(sync.preview()) == {"customer 1": "create", "customer 2": "http_422", "customer 3": "create"}


def test_login_is_shared_by_the_calls(previewed):
    logins = []
    previewed.calls.log_in = lambda each: logins.append(each.headers.update({"X-Session": "abc"}))

    list(configure(previewed, f'login = "{MODULE}:log_in"').preview())

    assert len(logins) == 1
    assert [request.headers["X-Session"] for request in previewed.erp.requests] == ["abc"] * 3


def test_oauth_token_is_shared_through_the_database(previewed, monkeypatch):
    monkeypatch.setenv("ERP_SECRET", "a long secret")
    oauth = f'token_url = "{previewed.erp.origin}/api/token", client_id = "shop", client_secret = "env:ERP_SECRET"'
    sync = configure(previewed, f"oauth = {{ {oauth} }}", rows=1)
    token = {"access_token": "abc123", "token_type": "Bearer", "expires_in": 3600}
    previewed.erp.intercept("POST", "token", lambda _: Response(200, token))

    for _ in range(2):
        list(sync.preview())

    assert [request.headers["Authorization"] for request in previewed.erp.requests[1:]] == ["Bearer abc123"] * 2


def test_each_account_has_its_own_settings_and_its_own_trouble(previewed):
    accounts = []

    class AccountErp(Erp):
        def search(self, kind, references):
            accounts.append(self.event.account)
            return super().search(kind, references)

    other, rejecting = (previewed.stack.enter_context(RecordingErp()) for _ in range(2))
    other.add("customers", reference="2")
    rejecting.handle = lambda _: Response(401)
    previewed.calls.find_settings = {
        "tenant1": DestinationAccount(headers={"X-Token": "first"}),
        "tenant2": DestinationAccount(url=f"{other.origin}/api/", allow=["127.0.0.1"]),
        "tenant3": DestinationAccount(url=f"{rejecting.origin}/api/", allow=["127.0.0.1"]),
        "tenant4": DestinationAccount(url=f"{other.origin}/api/"),
    }.get
    keys = f'per_account = true\naccount_settings = "{MODULE}:find_settings"'
    kind = replace(KINDS["customer"], account=lambda row: row.tenant)
    sync = configure(previewed, keys, api=AccountErp, kind=kind, rows=4)

    assert {each.account: each.code for each in sync.preview()} == {
        "tenant1": None,
        "tenant2": "sync_record_not_ours",
        "tenant3": "http_401",
        "tenant4": "account_settings_invalid",
    }
    assert accounts == ["tenant1", "tenant2", "tenant3"]
    assert [request.headers["X-Token"] for request in previewed.erp.requests] == ["first"]
    assert summarize(sync.preview(account="tenant1")) == {"customer 1": "create"}


@pytest.mark.parametrize(("variable", "value"), [("OUTBOX_MAIL_DRY_RUN", "true"), ("OUTBOX_MAIL_DESTINATIONS", "")])
def test_settings_that_allow_no_request(previewed, monkeypatch, variable, value):
    sync = configure(previewed, rows=1)
    monkeypatch.setenv(variable, value)

    with pytest.raises(ConfigurationError, match=variable):
        list(sync.preview())


def test_django_project_with_a_schema_for_each_tenant(connection, database_url, tmp_path):
    pytest.importorskip("django_tenants")
    command = [sys.executable, "-m", "tests.support.django_sync.preview_case", database_url, str(tmp_path)]

    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)

    assert result.stdout == "passed\n", result.stderr
