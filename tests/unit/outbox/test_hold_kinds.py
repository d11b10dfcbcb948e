"""The kinds of hold are defined once."""

import re

from outbox_mail.outbox.holds.kinds import HoldKind

NAMES = "|".join(HoldKind)
COMPARISON = re.compile(rf"""\bkind'? (?:[!=]?=|<>|(?:NOT )?IN|IS (?:NOT )?DISTINCT FROM) \(?['"](?:{NAMES})['"]""")


def test_source_compares_no_kind_with_a_literal(root):
    files = [
        path
        for package in ("outbox_mail", "relay", "tasks")
        for pattern in ("*.py", "*.html")
        for path in (root / package).rglob(pattern)
    ]

    assert COMPARISON.search("h.kind <> 'pace'")
    assert [path.name for path in files if COMPARISON.search(path.read_text())] == []
