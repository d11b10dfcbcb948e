"""The guide to joining an ERP runs as published, and its sample output is what the preview writes."""

import csv
import re
import shlex
import sys

import pytest

from tests.support.commands import InProcessRunner
from tests.support.erp_shop import format_destination
from tests.support.guides import GUIDES
from tests.support.previewed_shop import allow_search_by
from tests.support.sync_guide import MODELS, GuideErp, GuideShop, rename_package, write_package

PAGE = rename_package((GUIDES / "join-an-existing-erp.md").read_text())
SNIPPETS = dict(re.findall(r"<!-- tested: ([\w-]+) -->\n```\w+\n(.*?)```", PAGE, re.DOTALL))
CSV_TABLE = PAGE.partition("<!-- tested: csv -->\n")[2].partition("\n\n")[0]


class JoinedErp(GuideErp):
    def _find_error(self, *_):
        return None  # The guide's orders have no lines.


@pytest.fixture
def shop(connection, database_url, tmp_path, monkeypatch):
    models = MODELS.replace(
        "    name = Column(Text)\n", "    name, email, sku = Column(Text), Column(Text), Column(Text)\n"
    )
    write_package(tmp_path, models=models, erp=SNIPPETS["match"])
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SHOP_DATABASE_URL", database_url)
    monkeypatch.setenv("OUTBOX_MAIL_DATABASE_URL", database_url)
    monkeypatch.setenv("OUTBOX_MAIL_DESTINATIONS", str(file := tmp_path / "destinations.toml"))
    with JoinedErp() as erp:
        allow_search_by(erp, "email", "sku")
        file.write_text(format_destination("erp", erp, "guide_shop.erp:erp"))
        made = GuideShop(erp, tmp_path)
        made.command = InProcessRunner(
            OUTBOX_MAIL_DATABASE_URL=database_url, OUTBOX_MAIL_DESTINATIONS=str(file), USER="ayse"
        )
        yield made
    made.models.Base.metadata.drop_all(made.models.engine)
    made.models.engine.dispose()
    for name in [name for name in sys.modules if name.startswith("guide_shop")]:
        del sys.modules[name]


def run_shell(shop, name):
    for program, *arguments in map(shlex.split, SNIPPETS[name].splitlines()):
        if program == "python":
            exec(arguments[1], {})
        else:
            result = shop.command(*arguments)
            assert result.code == 0, result


def run_python(shop, name):
    exec(SNIPPETS[name], vars(shop.models) | vars(shop.module))


def read_csv(path):
    with path.open(encoding="utf-8-sig", newline="") as file:
        return list(csv.DictReader(file))


def test_guide(shop, connection, capsys):
    connection.execute(
        """INSERT INTO shop_customer (id, name, email)
            VALUES (1, 'Ada', 'ada@example.com'), (2, 'Bo', 'bo@example.com'), (3, 'Cy', 'cy@example.com');
        INSERT INTO shop_product (id, name, sku) VALUES (1, 'Tea', 'T-1');
        INSERT INTO shop_order (id, customer_id, status) VALUES (42, 2, 'open')"""
    )
    for name, email in (("Ada Lovelace", "ada"), ("Cy", "cy"), ("Cyril", "cy")):
        shop.erp.add("customers", name=name, email=f"{email}@example.com")
    shop.erp.add("products", name="Tea", sku="T-1")
    run_shell(shop, "pause")

    run_shell(shop, "preview")
    assert capsys.readouterr().out == SNIPPETS["counts"]
    columns, _, *lines = ([cell.strip() for cell in line.split("|")[1:-1]] for line in CSV_TABLE.splitlines())
    assert [[line[column] for column in columns] for line in read_csv(shop.folder / "first-load.csv")] == lines

    run_python(shop, "iterate")
    printed = capsys.readouterr().out
    assert "1 Ada stays Ada Lovelace" in printed
    assert "3 sync_ambiguous_record" in printed

    run_python(shop, "link")
    run_shell(shop, "load")
    assert {row.outcome for row in shop.run().rows} == {"sent"}
    customers = shop.erp.tables["customers"]
    assert [each["name"] for each in customers.values()] == ["Ada Lovelace", "Cy", "Cyril", "Bo"]
    assert list(shop.sync.preview()) == []

    run_python(shop, "drift")
    shop.run()
    assert [line["record_value"] for line in read_csv(shop.folder / "differences.csv")] == ["Ada Lovelace"]
    assert customers[901]["name"] == "Ada"
