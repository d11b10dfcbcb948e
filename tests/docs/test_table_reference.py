"""The reference lists every table, and every column of ``email_messages``."""

import re
from pathlib import Path

from outbox_mail.events import tables as event_tables
from outbox_mail.mail import tables as mail_tables


def test_every_column_is_documented(root: Path) -> None:
    page = (root / "docs/reference/table.md").read_text()
    section = page.partition("## `email_messages`")[2].partition("\n## ")[0]
    documented = {
        name
        for line in section.splitlines()
        if line.startswith("| `")
        for name in re.findall(r"`(\w+)`", line.split("|")[1])
    }
    assert documented == set(mail_tables.email_messages.columns.keys())


def test_every_table_is_documented(root: Path) -> None:
    page = (root / "docs/reference/table.md").read_text()
    documented = {
        name
        for line in page.splitlines()
        if line.startswith(("| `", "## `"))
        for name in re.findall(r"`(\w+)`", line.removeprefix("|").partition("|")[0])
    }
    tables = {*mail_tables.metadata.tables, *event_tables.metadata.tables, *event_tables.inbox_metadata.tables}
    assert tables - documented == set()
