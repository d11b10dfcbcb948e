"""``outbox-mail events check`` validates the destinations file as a worker would."""

from pathlib import Path

import pytest

from outbox_mail import emit
from tests.support.commands import InProcessRunner

FILE = """
[destinations.erp]
url = "https://erp.example/hooks"
secrets = ["env:ERP_SECRET"]
events = ["order.*", "stok.moved"]
maintenance = ["2199-12-24 18:00 - 2199-12-25 06:00 Europe/Istanbul", "2020-01-01 02:00-04:00 UTC"]

[destinations.crm]
url = "https://crm.example/hooks"
secrets = []
events = ["order.placed"]
"""
SECRET = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"


@pytest.fixture
def check(tmp_path: Path):
    """Run ``events check`` on ``FILE`` or on the given content."""

    def run(*arguments: str, file: str = FILE, **settings: str):
        path = tmp_path / "destinations.toml"
        path.write_text(file)
        return InProcessRunner(OUTBOX_MAIL_DESTINATIONS=str(path))("events", "check", *arguments, **settings)

    return run


def test_check_lists_patterns_and_next_maintenance(connection, database_url, check) -> None:
    for type_ in ("order.placed", "order.cancelled", "stock.moved"):
        emit(connection, type_, {}, entity=("order", 42))

    found = check("--json", OUTBOX_MAIL_DATABASE_URL=database_url, ERP_SECRET=SECRET)

    assert found.code == 0
    erp, crm = found.json["destinations"]
    assert erp["types"] == ["order.cancelled", "order.placed"]
    assert erp["unused"] == ["stok.moved"]
    assert erp["maintenance"]["starts_at"] == "2199-12-24T15:00:00+00:00"
    assert erp["error"] is None
    assert crm["types"] == ["order.placed"]
    assert crm["maintenance"] is None
    assert found.json["unwanted"] == ["stock.moved"]
    told = check(OUTBOX_MAIL_DATABASE_URL=database_url, ERP_SECRET=SECRET).out
    assert "erp: no recent event matches stok.moved" in told
    assert "No destination subscribes to stock.moved" in told


def test_earlier_manual_maintenance_is_shown_first(connection, database_url, check) -> None:
    connection.execute(
        """INSERT INTO outbox_event_holds (scope, value, kind, reason, held_by, starts_at, until)
            VALUES ('provider', 'erp', 'maintenance', 'new disks', 'ayse', '2100-01-01Z', '2100-01-02Z')"""
    )
    found = check("--json", OUTBOX_MAIL_DATABASE_URL=database_url, ERP_SECRET=SECRET)
    assert found.json["destinations"][0]["maintenance"]["reason"] == "new disks"


def test_check_works_without_database(check) -> None:
    done = check("--json", ERP_SECRET=SECRET)
    assert done.code == 0
    assert done.json["unwanted"] == []
    assert done.json["destinations"][0]["unused"] == []


def test_invalid_configuration_fails_check(check) -> None:
    done = check()
    assert done.code == 1
    assert "destinations.erp: secrets: the environment variable ERP_SECRET is not set" in done.out
    done = check(file=FILE.replace("18:00", "28:00"), ERP_SECRET=SECRET)
    assert done.code == 1
    assert "destinations.erp: maintenance: " in done.err
    assert check(OUTBOX_MAIL_DESTINATIONS="").code == 2
