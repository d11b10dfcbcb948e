"""``doctor`` and workers warn if email that matches no route may go through every provider."""

from pathlib import Path

import pytest

from outbox_mail.operations.doctor.configuration import check_provider
from outbox_mail.operations.doctor.finding import Severity
from outbox_mail.outbox.signals import Signals
from outbox_mail.runtime.wiring import build_email_delivery
from outbox_mail.settings import load_settings

OWN = '[providers.own]\nurl = "memory:"\n'
TENANT = '[providers.tenant]\nurl = "memory:"\n'
ROUTE = '[[routes]]\ntags = ["tenant"]\nproviders = ["tenant"]\n'
TWO_ROUTES = f'{OWN}{TENANT}{ROUTE}[[routes]]\nproviders = ["own"]\n'


@pytest.mark.parametrize(
    ("text", "count"),
    [
        pytest.param(OWN + TENANT + ROUTE, 1, id="no catch-all"),
        pytest.param(TWO_ROUTES + 'tags = ["*"]', 1, id="untagged email matches nothing"),
        pytest.param(TWO_ROUTES, 0, id="no conditions"),
        pytest.param(TWO_ROUTES + 'templates = ["*"]', 0, id="every template"),
        pytest.param(OWN + TENANT, 0, id="no routes"),
        pytest.param(TENANT + ROUTE, 0, id="one provider"),
    ],
)
def test_missing_catch_all_is_reported(
    text: str, count: int, hello: Path, tmp_path: Path, database_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    path = tmp_path / "providers.toml"
    path.write_text(text)
    settings = load_settings(database_url=database_url, providers=str(path), templates=str(hello))

    checks = [check for check in check_provider(settings) if check.name == "provider routes"]
    build_email_delivery(settings, Signals(), process="test").database.close()

    assert [check.level for check in checks] == [Severity.WARNING] * count
    assert all("own, then tenant" in check.found for check in checks)
    assert caplog.messages == ["catch_all_route_missing"] * count
    assert all(vars(record)["providers"] == ["own", "tenant"] for record in caplog.records)
