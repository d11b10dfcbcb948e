"""A preview's CSV file opens in a spreadsheet, and shows every difference."""

import csv

import pytest

from outbox_mail.sync import FieldValues, PlannedChange, Preview, Ref


def build_update(row, record):
    fields = {"name": FieldValues(row=row, record=record, is_written=True)}
    return PlannedChange(action="update", kind="customer", id=7, remote_id="901", fields=fields)


def read_lines(path):
    assert path.read_bytes().startswith(b"\xef\xbb\xbfaction,")
    with path.open(encoding="utf-8-sig", newline="") as file:
        return list(csv.DictReader(file))


@pytest.mark.parametrize(
    ("values", "cells"),
    [
        (("=1+1", "a;@SUM(A1)"), ("'=1+1", "a;'@SUM(A1)")),
        (('Ayşe "A",\nIstanbul', None), ('Ayşe "A",\nIstanbul', "")),
        ((None, ""), ("null", '""')),
        (("5", 5), ('"5"', "5")),
        (([{"product": Ref("product", "1")}], False), ('[{"product": "new product 1"}]', "false")),
        (("\ud83d", 0), ("\\ud83d", "0")),
    ],
)
def test_values(tmp_path, values, cells):
    def read_pages():
        yield 1, [build_update(*values)]

    counts = Preview(read_pages, None).save_csv(tmp_path / "preview.csv")

    [line] = read_lines(tmp_path / "preview.csv")
    assert (line["row_value"], line["record_value"]) == cells
    assert counts == {"create": 0, "match": 0, "update": 1, "delete": 0, "stop": 0}


def test_interrupted_file_says_that_it_is_incomplete(tmp_path):
    def read_pages():
        yield 1, [build_update("Ada", "Bo")]
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        Preview(read_pages, None).save_csv(tmp_path / "preview.csv")

    assert [line["action"] for line in read_lines(tmp_path / "preview.csv")] == ["update", "error"]
