"""The shop of ``erp_shop.py``, with real processes that deliver its events."""

from collections.abc import Iterator
from typing import Any

import psycopg
import pytest

from outbox_mail.sync import Sync
from tests.support.deployment import Deployment
from tests.support.erp_matching import build_kinds
from tests.support.erp_shop import KINDS, Erp, ErpShop, format_destination
from tests.support.mock_apis.rest_erp import MockRestErp


class DeployedShop(ErpShop):
    """Until ``start()``, its events queue up as they do in an outage."""

    def __init__(
        self, deployment: Deployment, connection: psycopg.Connection[Any], erp: MockRestErp, *, matches: bool = False
    ) -> None:
        super().__init__(connection, deployment.database_url, erp)
        self.deployment = deployment
        self.uses_celery = False
        self.batch_size = 1
        self.options: dict[str, object] = {}
        """Further keys of the destination."""
        self._call = f"tests.support.erp_shop_worker:{'matching_erp' if matches else 'erp'}"
        self.sync = Sync("erp", Erp, build_kinds() if matches else list(KINDS.values()), sessions=self.sessions)
        with self.engine.begin() as own_connection:
            self.sync.install(own_connection)

    def start(self) -> None:
        options = "".join(f"{name} = {value!r}\n" for name, value in self.options.items())
        file = self.deployment.folder / "destinations.toml"
        file.write_text(format_destination("erp", self.erp, self._call) + options)
        self.deployment.environment |= {
            "OUTBOX_MAIL_DESTINATIONS": str(file),
            "SHOP_BATCH_SIZE": str(self.batch_size),
            "SHOP_DATABASE_URL": self.database_url,
            "SHOP_SEARCH_DELAY_SECONDS": str(self.erp.search_delay_seconds),
        }
        if self.uses_celery:
            self.deployment.start_relay()
            self.deployment.start_beat()
        self.start_worker()

    def start_worker(self) -> None:
        self.worker = self.deployment.start_worker() if self.uses_celery else self.deployment.start("relay.standalone")

    def wait_for(self, *unsent: str) -> None:
        try:
            self.deployment.wait_until(lambda: self.list_unsent() == sorted(unsent))
        except AssertionError as error:
            error.add_note(f"Unsent: {self.list_unsent()}")
            raise


@pytest.fixture
def deployed_shop(deployment: Deployment, connection: psycopg.Connection[Any]) -> Iterator[DeployedShop]:
    with MockRestErp() as erp:
        shop = DeployedShop(deployment, connection, erp)
        yield shop
        shop.engine.dispose()


@pytest.fixture
def matching_shop(deployment: Deployment, connection: psycopg.Connection[Any]) -> Iterator[DeployedShop]:
    """A shop with the kinds and the ``Api`` of ``erp_matching.py``."""
    with MockRestErp() as erp:
        shop = DeployedShop(deployment, connection, erp, matches=True)
        yield shop
        shop.engine.dispose()
