"""Exporting one person's data in a locale that cannot encode it."""

import json
from pathlib import Path

from tests.support.command_runner import CommandRunner
from tests.support.emails import Connection, insert_email


def test_export_is_utf8_in_an_ascii_locale(
    run: CommandRunner, connection: Connection, hello: Path, tmp_path: Path
) -> None:
    (hello / "HELLO/body.txt").write_text("Your çay, {{ name }}", encoding="utf-8")
    insert_email(connection, "SENT", to=["ada@example.com"], template="HELLO", parameters={"name": "Ayşe"})
    settings = {"OUTBOX_MAIL_TEMPLATES": str(hello), "LC_ALL": "C", "PYTHONUTF8": "0"}

    done = run("person", "ada@example.com", "--export", str(tmp_path / "ada"), **settings)

    assert done.code == 0, done.err
    assert "Your çay, Ayşe" in (tmp_path / "ada/person.txt").read_text(encoding="utf-8")
    (message,) = json.loads((tmp_path / "ada/person.json").read_bytes())["messages"]
    assert message["to"] == ["ada@example.com"]
