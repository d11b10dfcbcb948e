"""The runbook for a restored ERP leaves one document per order, although the ERP reuses the numbers that it lost."""

import re
import shlex
from copy import deepcopy
from pathlib import Path
from unittest.mock import patch

from tests.support.command_runner import CommandRunner
from tests.support.deployment import Deployment
from tests.support.mock_apis.erp import MockErp
from tests.support.mock_apis.example_deployment import ORDER, configure_example, count_deliveries, emit_events
from tests.support.mock_apis.server import Response

PAGE = (Path(__file__).parents[2] / "docs/operations/runbooks.md").read_text()
RUNBOOK = PAGE.partition("\n### With any other function\n")[2].partition("\n## ")[0]


class Shop:
    """A deployment that sends orders to the mock ERP, and its operator."""

    def __init__(self, deployment: Deployment, erp: MockErp) -> None:
        self.deployment, self.erp = deployment, erp
        self.times: dict[str, str] = {}
        configure_example(deployment, "erp", erp)
        deployment.start_relay()
        deployment.start_worker()

    def emit(self, *events: str) -> None:
        """Emit events given as "ORDER TYPE", such as "42 placed"."""
        emit_events(self.deployment, [(f"order.{type_}", id_, ORDER) for id_, type_ in map(str.split, events)])

    def wait_for(self, **counts: int) -> None:
        self.deployment.wait_until(lambda: count_deliveries(self.deployment) == counts)

    def note_time(self, name: str) -> None:
        [(now,)] = self.deployment.query("SELECT clock_timestamp()")
        self.times[name] = now.isoformat()

    def run(self, text: str) -> str:
        """Run the runbook's command that contains ``text``, and return its output."""
        [line] = [each for each in re.findall(r"`outbox-mail ([^`]*)`", RUNBOOK) if text in each]
        arguments = [self.times.get(word, word) for word in shlex.split(line)]
        names = ("OUTBOX_MAIL_DATABASE_URL", "OUTBOX_MAIL_DESTINATIONS")
        run = CommandRunner(**{name: self.deployment.environment[name] for name in names}, USER="ayse")
        result = run(*arguments, *(["--yes"] if arguments[1] in {"replay", "requeue"} else []))
        assert result.code == 0, result
        return result.out

    def list_documents(self) -> list[tuple[str, str]]:
        return sorted((order.reference, order.statuses[-1]) for order in self.erp.orders.values())


def test_replay_alone_does_not_cancel_another_order(deployment: Deployment) -> None:
    with MockErp() as erp:
        shop = Shop(deployment, erp)
        shop.note_time("BACKUP")
        shop.emit("A placed", "A cancelled")
        shop.wait_for(SENT=2)
        erp.orders.clear()
        shop.emit("B placed")
        shop.wait_for(SENT=3)

        shop.run("replay erp --since")
        shop.wait_for(SENT=3)

    assert shop.list_documents() == [("A", "Cancelled"), ("B", "Open")]


def test_runbook_restores_every_order(deployment: Deployment) -> None:
    with MockErp() as erp:
        shop = Shop(deployment, erp)
        shop.emit("old placed")
        shop.wait_for(SENT=1)
        shop.run("pause")
        shop.emit("42 placed")
        shop.note_time("BACKUP")
        backup = deepcopy(erp.orders)
        shop.run("resume")
        shop.emit("old paid", "lost placed", "lost cancelled", "open placed")
        shop.wait_for(SENT=6)

        shop.note_time("RESTORE")
        erp.orders = backup
        shop.emit("new placed", "other placed")
        shop.wait_for(SENT=8)
        with patch.object(erp, "handle", return_value=Response(422, {"error": "No such order"})):
            shop.emit("open paid")
            shop.wait_for(SENT=8, FAILED=1)

        shop.run("pause")
        shop.emit("42 cancelled")
        assert shop.run("--sent-since").count('"SENT"') == 2
        assert "lost" in shop.run("ids list erp --since")
        shop.run("replay erp --since")
        shop.run("requeue")
        shop.run("resume")
        shop.wait_for(SENT=10)
        assert re.findall(r"order:\w+", shop.run("--stale")) == []
        shop.run("replay erp --entity")
        shop.wait_for(SENT=10)

    assert shop.list_documents() == [
        ("42", "Cancelled"),
        ("lost", "Cancelled"),
        ("new", "Open"),
        ("old", "Released"),
        ("open", "Released"),
        ("other", "Open"),
    ]
