"""The API functions and corrections in the 0.6.0 guides work with the current relay and worker."""

import re
import runpy
from pathlib import Path
from typing import Any

import httpx
import psycopg
import pytest
from sqlalchemy import NullPool, create_engine
from sqlalchemy.orm import sessionmaker

from outbox_mail import emit
from outbox_mail.events import DELETED
from outbox_mail.testing.api_functions import run_api_function
from outbox_mail.testing.apis.server import Reply
from tests.support.api_destinations import server
from tests.support.deployment import Deployment
from tests.support.mock_apis.example_deployment import count_deliveries

__all__ = ["server"]

ORDER = ("order", 42)


@pytest.fixture(scope="module")
def recipes(format_17_release: Path) -> dict[str, str]:
    """Return the Python code under each second-level heading of the guides."""
    text = "".join(
        (format_17_release / f"docs/how-to/{page}.md").read_text() for page in ("call-an-api", "send-events")
    )
    return {
        section.partition("\n")[0]: "".join(re.findall(r"```python\n(.*?)```", section, re.DOTALL))
        for section in text.split("\n## ")
    }


def run_code(code: str, **names: Any) -> dict[str, Any]:
    exec(code, names)
    return names


def test_rejected_order_and_invoice_are_corrected(
    recipes: dict[str, str], deployment: Deployment, connection, server, database_url: str, tmp_path: Path
) -> None:
    (tmp_path / "erp.py").write_text(recipes["Handle several event types"] + recipes["Handle rejected records"])
    (file := tmp_path / "destinations.toml").write_text(
        f'[destinations.erp]\nurl = "{server.url}"\nallow = ["127.0.0.1"]\ncall = "erp:send_or_refuse"\nevents = ["*"]'
    )
    engine = create_engine("postgresql+psycopg://", creator=lambda: psycopg.connect(database_url), poolclass=NullPool)
    server.always = order = Reply(200, {"id": "SO-1", "status": "open", "invoices": []})
    server.next(Reply(200, []), Reply(400, {"message": "Unknown SKU"}))
    server.next(Reply(200, []), order, order, Reply(422, {"message": "No VAT number"}))
    deployment.start("relay.standalone", PYTHONPATH=str(tmp_path), OUTBOX_MAIL_DESTINATIONS=str(file))

    emit(connection, "order.placed", {}, entity=ORDER)
    emit(connection, "order.paid", {}, entity=ORDER)
    deployment.wait_until(lambda: count_deliveries(deployment) == {"FAILED": 1, "PENDING": 1})
    run_code(recipes["Manage deliveries"], Session=sessionmaker(engine), emit=emit)
    deployment.wait_until(lambda: count_deliveries(deployment) == {"FAILED": 2, "SENT": 1})
    run_code(recipes["Manage deliveries"], Session=sessionmaker(engine), emit=emit)
    deployment.wait_until(lambda: count_deliveries(deployment) == {"FAILED": 1, "SENT": 3})
    emit(connection, "order.cancelled", {}, entity=ORDER, replaces=["order.placed", "order.changed"])
    deployment.wait_until(lambda: count_deliveries(deployment) == {"FAILED": 1, "SENT": 4})

    writes = [request.path.removeprefix("/orders") for request in server.seen if request.method != "GET"]
    assert writes == ["", "", "/SO-1/invoices", "/SO-1", "/SO-1/invoices", "/SO-1/cancel"]


def test_first_function_passes_its_documented_test(recipes: dict[str, str]) -> None:
    code = recipes["Preview and test"].replace("from shop.erp import send", recipes["Write the function"])

    run_code(code)["test_existing_order_is_not_created_again"]()


def test_limited_merchant_is_postponed(recipes: dict[str, str]) -> None:
    send = run_code(recipes["Handle a limit for each merchant"])["send"]
    responses = [httpx.Response(429, headers={"Retry-After": "7"})]

    result = run_api_function(
        send, type="stock.counted", entity=("stock", 1), data={"merchant": 1}, responses=responses
    )

    assert result.error.code == "event_postponed"
    assert result.error.retry_after_seconds == 7


def test_order_reads_its_customers_id(recipes: dict[str, str]) -> None:
    function = run_code(recipes["Send a customer before their order"])["get_customer_id"]

    result = run_api_function(
        function, type="order.placed", entity=ORDER, data={"customer": 7}, related_remote_ids={("customer", 7): "C-9"}
    )

    assert result.remote_id == "C-9"


def test_tryton_example_deletes_a_product(format_17_release: Path) -> None:
    send = runpy.run_path(str(format_17_release / "examples/api_destinations/tryton.py"))["send"]
    responses = [httpx.Response(200, json={"result": None})]

    result = run_api_function(send, type="product.deleted", entity=("product", 1), remote_id="7", responses=responses)

    assert result.remote_id == DELETED
