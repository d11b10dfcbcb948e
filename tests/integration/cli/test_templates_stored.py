"""The commands that keep templates in the database."""

import shutil
from pathlib import Path

import psycopg
import pytest

from outbox_mail import enqueue
from outbox_mail.mail.templates.storage.sources import EMPTY_SOURCE
from tests.support.commands import InProcessRunner


@pytest.mark.quick
def test_push_list_history_and_activate(run: InProcessRunner, hello: Path) -> None:
    done = run("templates", "push", str(hello), "--reason", "first", "--json")
    assert done.code == 0
    assert done.json == [{"name": "HELLO", "version": 1, "changed": True}]
    (hello / "HELLO/subject.txt").write_text("Good day {{ name }}")
    assert "HELLO: version 2 is active" in run("templates", "push", str(hello), "--by", "can", "--reason", "b").out
    assert "already active" in run("templates", "push", str(hello), "--reason", "again").out
    listed = run("templates", "list", "--json").json
    assert [(one["name"], one["version"], one["created_by"]) for one in listed] == [("HELLO", 2, "can")]
    done = run("templates", "activate", "HELLO", "1", "--reason", "back")
    assert done.code == 0
    assert done.out == "HELLO: version 1 is active\n"
    newest, oldest = run("templates", "history", "HELLO", "--json").json
    assert newest["active"] is False
    assert oldest["active"] is True
    assert oldest["created_by"] == "ayse"
    assert oldest["reason"] == "first"
    assert oldest["activation_reason"] == "back"
    shown = run("templates", "history", "HELLO").out
    assert "first" in shown
    assert "back" in shown


def test_the_stored_template_is_checked_and_previewed(run: InProcessRunner, hello: Path) -> None:
    run("templates", "push", str(hello), "--reason", "first")
    checked = run("templates", "check", "--json", OUTBOX_MAIL_TEMPLATES="database:")
    assert checked.json["templates"] == ["HELLO"]
    parameters = '{"name": "Ayşe"}'
    shown = run("preview", "HELLO", "--parameters", "-", "--text", stdin=parameters, OUTBOX_MAIL_TEMPLATES="database:")
    assert shown.code == 0, shown
    assert "Hello Ayşe" in shown.out, shown

    (hello / "HELLO/subject.txt").write_text("Good day {{ name }}")
    run("templates", "push", str(hello), "--reason", "second")
    older = run("preview", "HELLO", "--version", "1", "--parameters", "-", "--json", stdin=parameters)
    assert older.json["subject"] == "Hello Ayşe"


@pytest.mark.parametrize("command", [["push", "{folder}"], ["activate", "HELLO", "1"]])
def test_a_change_without_a_reason_is_refused(run: InProcessRunner, hello: Path, command: list[str]) -> None:
    done = run("templates", *(part.format(folder=hello) for part in command))
    assert done.code == 2
    assert "--reason" in done.err


def test_syntax_error_is_reported_with_file_and_line(run: InProcessRunner, hello: Path) -> None:
    (hello / "HELLO/body.txt").write_text("fine\n{% if %}")
    done = run("templates", "push", str(hello), "--reason", "r")
    assert done.code == 1
    assert "body.txt line 2" in done.err
    assert "requeue" not in done.err
    assert run("templates", "list", "--json").json == []


def test_unknown_template_or_version_is_reported(run: InProcessRunner, hello: Path) -> None:
    assert run("templates", "history", "NONE").code == 1
    assert run("templates", "activate", "NONE", "1", "--reason", "r").code == 1
    assert run("templates", "push", str(hello / "no"), "--reason", "r").code == 1
    assert run("templates", "push", str(hello), "--name", "NO", "--reason", "r").code == 1


def test_show_hides_sensitive_parameters_of_stored_template(
    run: InProcessRunner, hello: Path, database_url: str
) -> None:
    (hello / "HELLO/template.toml").write_text('sensitive = ["name"]')
    run("templates", "push", str(hello), "--reason", "r")
    with psycopg.connect(database_url, autocommit=True) as connection:
        id_ = enqueue(connection, to="a@example.com", template="HELLO", parameters={"name": "Geheim"})
    shown = run("show", str(id_), "--parameters", OUTBOX_MAIL_TEMPLATES="/no/such/folder,database:")
    assert shown.code == 0, shown
    assert "Geheim" not in shown.out, shown


@pytest.mark.parametrize(
    ("sources", "cause", "exit_code"),
    [("{other},database:", "has a template of the same name", 1), ("{other}", "does not list", 0)],
)
def test_version_that_is_not_used_is_not_called_active(
    run: InProcessRunner,
    hello: Path,
    tmp_path_factory: pytest.TempPathFactory,
    sources: str,
    cause: str,
    exit_code: int,
) -> None:
    other = tmp_path_factory.mktemp("other")
    shutil.copytree(hello / "HELLO", other / "HELLO")

    for command in (("push", str(hello)), ("activate", "HELLO", "1")):
        done = run("templates", *command, "--reason", "r", OUTBOX_MAIL_TEMPLATES=sources.format(other=other))

        assert done.code == exit_code
        assert done.out == "HELLO: version 1 is stored, but not in use\n"
        assert cause in done.err

    for command in (("list",), ("history", "HELLO")):
        listed = run("templates", *command, OUTBOX_MAIL_TEMPLATES=sources.format(other=other))

        assert listed.code == 0
        assert "not in use" in listed.out
        assert "active" not in listed.out.split()
        assert cause in listed.err


def test_push_succeeds_if_only_some_templates_are_overridden(
    run: InProcessRunner, hello: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    overrides = tmp_path_factory.mktemp("overrides")
    shutil.copytree(hello / "HELLO", overrides / "HELLO")
    shutil.copytree(hello / "HELLO", hello / "WELCOME")

    done = run("templates", "push", str(hello), "--reason", "r", OUTBOX_MAIL_TEMPLATES=f"{overrides},database:")

    assert done.code == 0
    assert done.out == "HELLO: version 1 is stored, but not in use\nWELCOME: version 1 is active\n"


@pytest.mark.parametrize("sources", ["database:,{folder}", "{folder},database:", "{folder}", EMPTY_SOURCE])
def test_push_succeeds_unless_other_files_are_used_instead(run: InProcessRunner, hello: Path, sources: str) -> None:
    done = run("templates", "push", str(hello), "--reason", "r", OUTBOX_MAIL_TEMPLATES=sources.format(folder=hello))

    assert done.code == 0
    assert ("is active" in done.out) == (not sources.startswith("{folder}"))
