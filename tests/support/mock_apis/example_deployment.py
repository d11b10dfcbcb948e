"""Point the destinations in ``examples/api_destinations`` at mock APIs, and inspect their deliveries."""

import re
from collections.abc import Iterable
from typing import Any

import psycopg

from outbox_mail import emit_many
from tests.support.deployment import Deployment
from tests.support.mock_apis.accounting import CLIENT_SECRET
from tests.support.mock_apis.erp import AUTHORIZATION
from tests.support.mock_apis.server import MockApi
from tests.support.mock_apis.shop import ACCESS_TOKEN

SECRETS = {"ERP_AUTHORIZATION": AUTHORIZATION, "SHOP_TOKEN": ACCESS_TOKEN, "ACCOUNTING_SECRET": CLIENT_SECRET}
ORDER = {"lines": [{"sku": "A-1", "quantity": 2}]}


def configure_example(deployment: Deployment, name: str, api: MockApi) -> None:
    """Configure processes that start later with one destination of the example file, served by ``api``."""
    text = (deployment.root / "examples/api_destinations/destinations.toml").read_text()
    tables = "".join(re.findall(rf"^\[destinations\.{name}\b.*?(?=^\[|\Z)", text, re.MULTILINE | re.DOTALL))
    path = deployment.folder / "destinations.toml"
    path.write_text(redirect_to_mock(tables, name, api))
    deployment.environment |= SECRETS | {"OUTBOX_MAIL_DESTINATIONS": str(path)}


def redirect_to_mock(toml: str, name: str, api: MockApi) -> str:
    """Return the TOML text with the destination's host replaced by the mock's address."""
    header = f"[destinations.{name}]\n"
    return toml.replace(f"https://{name}.example", api.origin).replace(header, f'{header}allow = ["127.0.0.1"]\n')


def emit_events(deployment: Deployment, events: Iterable[tuple[str, object, dict[str, Any]]]) -> None:
    """Commit events given as (type, entity id, data). The first part of the type is the entity type."""
    with psycopg.connect(deployment.database_url) as connection:
        emit_many(
            connection,
            [{"type": type_, "entity": (type_.split(".")[0], str(id_)), "data": data} for type_, id_, data in events],
        )


def count_deliveries(deployment: Deployment) -> dict[str, int]:
    """Count event deliveries by status."""
    return dict(deployment.query("SELECT status, count(*) FROM outbox_event_deliveries GROUP BY 1"))
