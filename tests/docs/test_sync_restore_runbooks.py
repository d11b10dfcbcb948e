"""After the database or the ERP was restored, the runbooks keep a Sync from damaging a record."""

import csv
import re
import shlex
import sys
from pathlib import Path
from textwrap import dedent

import pytest

from tests.support.commands import InProcessRunner
from tests.support.erp_shop import Order
from tests.support.local_erp_shop import shop
from tests.support.logins import build_role_url
from tests.support.previewed_shop import previewed
from tests.support.restore_runbook import STEPS, SYNC_CHECK, list_commands

__all__ = ["previewed", "shop"]

PAGE = (Path(__file__).parents[2] / "docs/operations/runbooks.md").read_text()
ERP_RESTORE = PAGE.partition("\n### With a Sync\n")[2].partition("\n### ")[0]


class Operator:
    """Runs the commands and code of a runbook's steps."""

    def __init__(self, shop):
        self.shop = shop
        self.command = InProcessRunner(
            OUTBOX_MAIL_DATABASE_URL=build_role_url("console", shop.database_url), USER="ayse"
        )

    def run_commands(self, text):
        for line in list_commands(text):
            result = self.command(*shlex.split(line)[1:], *(["--yes"] if " clear " in line else []))
            assert result.code == 0, result

    def follow(self, runbook, *steps):
        for step in steps:
            text = re.split(r"^\d+\. ", runbook, flags=re.MULTILINE)[step]
            for language, code in re.findall(r"```(\w+)\n(.*?) *```", text, re.DOTALL):
                self.run_code(shlex.split(code)[2] if language == "sh" else dedent(code))
            self.run_commands(text)

    def run_code(self, code, **names):
        exec(code, {"erp": self.shop.sync, "Session": self.shop.sessions, "Order": Order, **names})


@pytest.fixture
def operator(previewed, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(sys.modules, "shop.erp", previewed.calls)
    return Operator(previewed)


def read_lines(name, *columns):
    with Path(name).open(encoding="utf-8-sig", newline="") as file:
        return [" ".join(line[column] for column in columns).strip() for line in csv.DictReader(file)]


def test_restored_database_writes_no_older_value(shop, operator):
    shop.deploy_with_first_order()
    shop.save("order", 42, status="paid")
    shop.save("order", 43, customer_id=7)
    shop.save("customer", 7, name="Never sent")
    # The database is now as the backup has it. The ERP has what was sent after the backup.
    shop.edit_record("order", 42, status="cancelled")
    shop.erp.add("products", name="A clerk's")
    shop.erp.add("orders", reference="43", customer=901, lines=[], note="Added later", status="open")
    expected, _ = shop.erp.back_up()

    operator.run_commands(STEPS[1] + STEPS[5])
    shop.deliver()
    assert shop.erp.requests == []

    operator.follow(SYNC_CHECK, 1)
    assert read_lines("differences.csv", "action", "id", "remote_id", "row_value", "record_value") == [
        "update 7 901 Never sent A name",
        "update 42 903 paid cancelled",
        "update 43 905  Added later",
    ]
    operator.follow(SYNC_CHECK, 2, 3)
    assert read_lines("waiting.csv", "action", "id", "code") == ["update 7", "stop 43 sync_record_not_ours"]
    operator.follow(SYNC_CHECK, 4)

    assert shop.deliver() == []
    expected["customers"][901]["name"] = "Never sent"
    assert shop.erp.back_up()[0] == expected


@pytest.mark.parametrize("is_reused", [True, pytest.param(False, marks=pytest.mark.release)])
def test_restored_erp_is_repaired_without_overwriting_a_clerks_record(shop, operator, is_reused):
    shop.deploy()
    shop.erp.drops_references = not is_reused
    shop.save("customer", 7, name="Ada")
    shop.deliver()
    shop.erp.drops_references = False
    shop.erp.edit("customers", 901, name="Edited")
    backup = None if is_reused else shop.erp.back_up()
    shop.save("product", 1)
    shop.deliver()

    operator.follow(ERP_RESTORE, 1)
    shop.erp.restore(backup)
    if is_reused:
        shop.erp.add("customers", name="Edited", phone=None)
    operator.follow(ERP_RESTORE, 2, 3, 4)

    assert read_lines("repair.csv", "action", "kind", "code") == [
        "stop customer sync_record_unconfirmed",
        "create product",
    ]
    assert shop.deliver() == ["customer sync_record_unconfirmed"]
    link, repair = re.findall(r"`(erp\.\w+\(.*?)`", ERP_RESTORE)
    if is_reused:
        operator.follow(ERP_RESTORE, 5)
    else:
        with shop.sessions.begin() as session:
            operator.run_code(link, session=session)
    operator.run_code(repair)
    assert shop.deliver() == []
    names = [each["name"] for each in shop.erp.tables["customers"].values()]
    assert names == (["Edited", "Ada"] if is_reused else ["Ada"])
