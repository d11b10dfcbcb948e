"""A dry run leaves consumers' inboxes alone, and needs no templates in an events-only service."""

from pathlib import Path
from typing import Any

import pytest

from outbox_mail.events import consumer
from outbox_mail.outbox.signals import Signals
from outbox_mail.runtime.periodic_jobs import PeriodicJobs
from outbox_mail.runtime.wiring import build_attachment_stores, build_database
from outbox_mail.settings import Settings


@consumer("dry-run", database="FINANCE_DATABASE_URL")
def ignore(event: Any, connection: Any) -> None:
    pass


@pytest.mark.parametrize(("dry_run", "left"), [(True, 1), (False, 0)])
def test_a_dry_run_does_not_clean_a_consumers_inbox(
    database_url: str, connection: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, dry_run: bool, left: int
) -> None:
    monkeypatch.setenv("FINANCE_DATABASE_URL", database_url)
    file = tmp_path / "destinations.toml"
    file.write_text(f'[destinations.finance]\npython = "{__name__}:ignore"\nevents = ["*"]')
    settings = Settings(database_url=database_url, destinations=str(file), dry_run=dry_run)
    connection.execute("INSERT INTO outbox_inbox VALUES ('dry-run', '/shop', 'old', '2020-01-01')")
    database = build_database(settings, Signals(), process="test")

    PeriodicJobs(
        settings, database, build_attachment_stores(settings), Signals(), lambda _: False
    ).apply_event_retention()
    database.close()

    assert connection.execute("SELECT FROM outbox_inbox").rowcount == left


def test_a_dry_run_of_an_events_only_service_needs_no_templates(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    given: dict[str, Any] = {"database_url": "postgresql://x@127.0.0.1/x", "destinations": "d.toml", "dry_run": True}

    assert Settings(**given).only_events
    assert not Settings(**given, templates=("database:",)).only_events
    (tmp_path / "templates").mkdir()
    assert not Settings(**given).only_events
