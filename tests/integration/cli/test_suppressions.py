"""The ``suppressions`` commands."""

import csv
import io
import re
import shlex
from pathlib import Path
from typing import Any

import psycopg
import pytest

from tests.support.commands import InProcessRunner
from tests.support.logins import build_role_url


def fetch_kinds(connection: psycopg.Connection[Any]) -> dict[str, str]:
    return dict(connection.execute("SELECT address, reason FROM email_suppressions").fetchall())


@pytest.mark.quick
def test_operator_commands_are_audited_without_addresses(
    connection: psycopg.Connection[Any], database_url: str
) -> None:
    run = InProcessRunner(OUTBOX_MAIL_DATABASE_URL=build_role_url("console", database_url=database_url), USER="ayse")

    assert run("suppressions", "add", "ayse@example.com", "--reason", "Ticket 81").code == 0
    assert run("suppressions", "add", "-", stdin="Ali <ALI@example.com>\ncan@örnek.example\nece@example.org").code == 0
    listed = run("suppressions", "list", "--search", "@example.com").out
    exported = run("suppressions", "export").out
    assert run("suppressions", "import", "-", "--json", stdin=exported).json["already_suppressed"] == 4
    assert run("suppressions", "remove", "--search", "@example.com").code == 2
    assert run("suppressions", "remove", "--kind", "manual", "--dry-run", "--json").json == {"matching": 4}
    assert run("suppressions", "remove", "--search", "@example.com", "--since", "2h", "--yes").code == 0
    assert run("suppressions", "remove", "CAN@örnek.example").code == 0
    assert run("suppressions", "remove", "can@örnek.example").code == 1
    assert run("suppressions", "remove", "--search", "", "--yes").code == 2

    assert "ali@example.com" in listed
    assert "ece@" not in listed
    assert fetch_kinds(connection) == {"ece@example.org": "manual"}
    entries = connection.execute("SELECT action, about -> 'addresses', j::text FROM outbox_journal j ORDER BY id")
    actions, counts, texts = zip(*entries, strict=True)
    assert actions == ("suppress", "suppress", "export_suppressions", "suppress", "unsuppress", "unsuppress")
    assert counts == (1, 3, None, 0, 2, 1)
    assert "example" not in "".join(texts)


def test_export_has_no_formulas_and_imports_again(connection: psycopg.Connection[Any], database_url: str) -> None:
    run = InProcessRunner(OUTBOX_MAIL_DATABASE_URL=build_role_url("console", database_url=database_url), USER="ayse")
    unusual = [f"{local}@example.com" for local in ("=1+1", "'=1+1", "'a", "-a", '"a;=1,b"', "ayşe")]
    run("suppressions", "add", "--kind", "complaint", "--", *unusual)
    connection.execute(
        """INSERT INTO email_suppressions (address, reason, source)
            SELECT n || '@example.com', 'hard_bounce', '=ses' FROM generate_series(1, 6000) n"""
    )
    before = fetch_kinds(connection)

    exported = run("suppressions", "export").out
    connection.execute("TRUNCATE email_suppressions")

    assert not any(cell.startswith(("=", "+", "-", "@")) for row in csv.reader(io.StringIO(exported)) for cell in row)
    assert run("suppressions", "import", "-", "--json", stdin=exported).json["added"] == 6006
    assert fetch_kinds(connection) == before


def test_invalid_input_adds_nothing(run: InProcessRunner, connection: psycopg.Connection[Any]) -> None:
    text = "email\nayse@example.com\nali\n"

    added = run("suppressions", "add", "ayse@example.com", "ali")
    imported = run("suppressions", "import", "-", stdin=text)

    assert added.code == 2
    assert imported.code == 2
    assert fetch_kinds(connection) == {}
    assert "line 3" in imported.err
    assert run("suppressions", "import", "-", "--skip-invalid", "--json", stdin=text).json["invalid"] == 1
    assert fetch_kinds(connection) == {"ayse@example.com": "manual"}


@pytest.mark.parametrize("encoding", ["cp1254", "utf-16-le", "utf-32"])
def test_a_file_in_another_encoding_is_rejected(run: InProcessRunner, tmp_path: Path, encoding: str) -> None:
    file = tmp_path / "blocked.csv"
    file.write_text("name,email\nŞule,sule@example.com", encoding)

    result = run("suppressions", "import", str(file))

    assert result.code == 2
    assert f"{file}: the file is not UTF-8" in result.err
    assert "Save it as CSV in UTF-8" in result.err


def test_a_complaint_never_replaces_a_stricter_kind(run: InProcessRunner, connection: psycopg.Connection[Any]) -> None:
    run("suppressions", "import", "-", stdin="email,kind\na@x.com,complaint\nb@x.com,manual\nb@x.com,complaint")
    run("suppressions", "import", "-", stdin="email,kind\na@x.com,hard_bounce\nb@x.com,complaint")

    assert fetch_kinds(connection) == {"a@x.com": "hard_bounce", "b@x.com": "manual"}


def test_a_plain_list_strengthens_a_complaint_only_on_request(
    run: InProcessRunner, connection: psycopg.Connection[Any]
) -> None:
    run("suppressions", "add", "--kind", "complaint", "a@x.com")

    run("suppressions", "import", "-", stdin="a@x.com\nb@x.com")
    run("suppressions", "import", "-", stdin="email,status\na@x.com,5.2.2\nb@x.com,subscribed\nb@x.com,unsub")
    assert fetch_kinds(connection) == {"a@x.com": "complaint", "b@x.com": "manual"}
    run("suppressions", "import", "-", "--kind", "manual", stdin="a@x.com")
    assert fetch_kinds(connection) == {"a@x.com": "manual", "b@x.com": "manual"}


def test_skipped_rows_are_counted_alike_everywhere(run: InProcessRunner, connection: psycopg.Connection[Any]) -> None:
    values = ["unsubscribed", "subscribed", "subscribed", "5.2.2", "\x1b[2JLead", "\x1b[2JLead"]
    text = "Email,Status\n" + "\n".join(f"{index}@x.com,{value}" for index, value in enumerate(values))
    ignored = {"soft_bounces_skipped": 1, "active_skipped": 2, "unknown_skipped": 2}

    preview = run("suppressions", "import", "-", "--dry-run", stdin=text)
    result = run("suppressions", "import", "-", "--json", stdin=text)

    assert preview.out == "Complaint: 1, soft bounces skipped: 1, active skipped: 2, unknown skipped: 2, invalid: 0\n"
    assert "skipped 2 rows (unknown): Status = [2JLead\n" in preview.err
    assert result.code == 1
    assert "did not import 2 rows" in result.err
    assert result.json == {
        "added": 1,
        "already_suppressed": 0,
        "invalid": 0,
        **ignored,
        "skipped_values": [
            {"cause": "unknown", "value": "Status = [2JLead", "rows": 2},
            {"cause": "active", "value": "Status = subscribed", "rows": 2},
            {"cause": "soft_bounce", "value": "Status = 5.2.2", "rows": 1},
        ],
    }
    assert fetch_kinds(connection) == {"0@x.com": "complaint"}
    [(about,)] = connection.execute("SELECT about FROM outbox_journal")
    assert about == {"addresses": 1, "source": "import", "given": {"complaint": 1}, **ignored}


def test_undoing_an_import_keeps_a_complaint_that_it_strengthened(
    run: InProcessRunner, connection: psycopg.Connection[Any]
) -> None:
    run("suppressions", "add", "--kind", "complaint", "ayse@example.com")
    run("suppressions", "import", "-", "--kind", "hard_bounce", stdin="ayse@example.com\nbora@example.com")

    assert run("suppressions", "remove", "--source", "import", "--yes").code == 0

    assert fetch_kinds(connection) == {"ayse@example.com": "hard_bounce"}


def test_a_file_of_unknown_types_fails_with_bounded_output(
    run: InProcessRunner, connection: psycopg.Connection[Any]
) -> None:
    text = "Email,Type\n" + "\n".join(f"{index}@x.com,Tier {index} {'x' * 200}" for index in range(1500))

    result = run("suppressions", "import", "-", "--kind", "manual", stdin=text)

    assert result.code == 2
    assert fetch_kinds(connection) == {}
    assert "Type = Tier 0" in result.err
    assert "skipped 1,480 rows with other values" in result.err
    assert len(result.err) < 3000


@pytest.mark.parametrize(("options", "code", "stored"), [([], 1, 1), (["--skip-invalid"], 0, 1), (["--dry-run"], 0, 0)])
def test_an_unknown_status_fails_the_import_unless_it_may_be_skipped(
    run: InProcessRunner, connection: psycopg.Connection[Any], options: list[str], code: int, stored: int
) -> None:
    text = "email,status\na@x.com,Unsubscribed\nb@x.com,Do not mail\nc@x.com,Do not mail"

    result = run("suppressions", "import", "-", *options, stdin=text)

    assert result.code == code
    assert "status = Do not mail" in result.err
    assert len(fetch_kinds(connection)) == stored


@pytest.mark.parametrize(
    ("header", "options", "source"),
    [
        ("email,Type", "--kind complaint", '"Type" instead of --kind'),
        ("email,Type", "--kind complaint --dry-run", '"Type" instead of --kind'),
        ("email,Type", "--kind complaint --json", '"Type" instead of --kind'),
    ],
)
def test_a_column_that_overrides_the_kind_is_named(
    run: InProcessRunner, header: str, options: str, source: str
) -> None:
    result = run("suppressions", "import", "-", *options.split(), stdin=f"{header}\na@x.com,permanent")

    assert result.code == 0
    assert f"read the kind of 1 row from {source} (hard_bounce: 1)" in result.err


@pytest.mark.parametrize("options", [[], ["--kind", "hard_bounce"]])
def test_a_known_column_that_overrides_nothing_causes_no_warning(run: InProcessRunner, options: list[str]) -> None:
    result = run("suppressions", "import", "-", "--dry-run", *options, stdin="email,type\na@x.com,permanent")

    assert result.err == ""


@pytest.fixture
def run_with_entries(connection: psycopg.Connection[Any], database_url: str) -> InProcessRunner:
    """A runner for a list on which Ada has bounced for everyone, and Bob has complained to the gym."""
    run = InProcessRunner(OUTBOX_MAIL_DATABASE_URL=build_role_url("console", database_url=database_url), USER="ayse")
    assert run("suppressions", "add", "ada@example.com", "--kind", "hard_bounce").code == 0
    assert run("suppressions", "add", "bob@example.com", "--kind", "complaint", "--account", "gym").code == 0
    return run


def run_advice(run: InProcessRunner, text: str) -> Any:
    [command] = re.findall(r": outbox-mail (suppressions .*)", text)
    return run(*shlex.split(command))


@pytest.mark.parametrize(
    "selection", [["ada@example.com"], ["--search", "@example.com"], ["--kind", "hard_bounce", "--dry-run"]]
)
def test_removal_for_an_account_names_the_shared_entry(connection, run_with_entries, selection: list[str]) -> None:
    result = run_with_entries("suppressions", "remove", *selection, "--account", "florist")

    assert result.code == (0 if "--dry-run" in selection else 1)
    assert "ada@example.com is suppressed for all accounts (hard bounce)" in result.err
    assert "Did you mean" not in result.err
    assert "bob" not in result.err
    assert run_advice(run_with_entries, result.err).code == 0
    assert list(fetch_kinds(connection).values()) == ["complaint"]


def test_removal_for_an_account_says_that_the_shared_entry_remains(run_with_entries) -> None:
    for account in ("florist", "gym"):
        run_with_entries("suppressions", "add", "ada@example.com", "--account", account)

    result = run_with_entries("suppressions", "remove", "ada@example.com", "--account", "florist")

    assert result.code == 0
    assert "ada@example.com is suppressed for all accounts" in result.err
    assert "the separate entries of 1 account:" in result.err


def test_removal_for_an_account_leaves_another_accounts_entry(run_with_entries) -> None:
    result = run_with_entries("suppressions", "remove", "bob@example.com", "--account", "florist")

    assert "bob@example.com is not on the list for the account florist" in result.err
    assert "Did you mean" not in result.err


def test_empty_list_of_an_account_names_the_shared_entry(run_with_entries) -> None:
    result = run_with_entries("suppressions", "list", "--search", "ada", "--account", "florist", "--json")

    assert result.json == []
    assert "ada@example.com is suppressed for all accounts (hard bounce)" in result.err
    assert "hard_bounce" in run_advice(run_with_entries, result.err).out


@pytest.mark.parametrize("options", [[], ["--account", "gym"]])
def test_typo_of_an_accounts_entry_is_corrected(run_with_entries, options: list[str]) -> None:
    result = run_with_entries("suppressions", "remove", "bob@exmaple.com", *options)

    assert "Did you mean bob@example.com?" in result.err
    assert run_with_entries("suppressions", "remove", "bob@example.com", *options).code == 0
