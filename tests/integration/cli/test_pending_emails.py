"""``doctor``, ``templates push`` and ``activate`` warn about pending emails that the templates can no longer render."""

from base64 import b64encode
from datetime import UTC, date, datetime, timedelta
from pathlib import Path
from typing import Any
from uuid import uuid4

import psycopg
import pytest
from psycopg.sql import SQL

from outbox_mail import enqueue
from outbox_mail.constants import PRERENDERED_NAMES
from outbox_mail.mail.secrets.keys import parse_encryption_keys
from outbox_mail.mail.secrets.stored_parameters import encrypt_parameters
from outbox_mail.mail.templates import Templates
from outbox_mail.operations.doctor import CheckResult, Severity
from outbox_mail.operations.doctor.templates import check_pending_emails
from outbox_mail.operations.templates import pending_emails
from outbox_mail.operations.templates.pending_emails import SAMPLE_SIZE, render_pending_emails
from outbox_mail.settings import Settings
from tests.support.commands import InProcessRunner
from tests.support.emails import Connection, insert_email, insert_emails

KEYS = "k1:" + b64encode(bytes(32)).decode()
COMPLETE = {"pupil": "Zeynep", "teacher": "Grace"}
LATER = datetime(2100, 1, 1, tzinfo=UTC)


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (tmp_path / "templates/NOTE").mkdir(parents=True)
    (tmp_path / "templates/NOTE/subject.txt").write_text("Your lesson")
    (tmp_path / "templates/NOTE/body.txt").write_text("{{ pupil }} with {{ teacher }}")
    return tmp_path / "templates"


@pytest.fixture
def settings(database_url: str, folder: Path) -> Settings:
    return Settings(database_url=database_url, templates=(str(folder),))


def push(run: InProcessRunner, folder: Path, **variables: str) -> str:
    """Push the templates, which must succeed, and return the warnings."""
    done = run("templates", "push", str(folder), "--reason", "r", "--json", **variables)
    assert done.code == 0
    assert done.json[0]["name"] == "NOTE"
    return done.err


def read_warning(connection: Connection, settings: Settings) -> CheckResult:
    [result] = check_pending_emails(connection, settings)
    assert result.level is Severity.WARNING
    return result


@pytest.mark.quick
@pytest.mark.parametrize("variables", [{}, {"OUTBOX_MAIL_TEMPLATES": "database:"}])
def test_push_warns_about_a_new_variable(
    run: InProcessRunner, connection: Connection, folder: Path, variables: dict[str, str]
) -> None:
    id_ = enqueue(connection, to="ada@example.com", template="NOTE", parameters={"pupil": "Zeynep"}, send_at=LATER)
    insert_email(connection, template="ONLY_ON_WORKERS")

    [warning] = push(run, folder, **variables).splitlines()

    assert "'teacher' is missing" in warning
    assert str(id_) in warning
    assert "Zeynep" not in warning
    (folder / "NOTE/body.txt").write_text("{{ pupil }} with {{ teacher | default('us') }}")
    assert push(run, folder, **variables) == ""


def test_activate_warns_about_an_old_variable(run: InProcessRunner, connection: Connection, folder: Path) -> None:
    push(run, folder)
    (folder / "NOTE/body.txt").write_text("{{ pupil }}")
    push(run, folder)
    insert_email(connection, parameters={"pupil": "Zeynep"})

    done = run("templates", "activate", "NOTE", "1", "--reason", "r")

    assert done.code == 0
    assert "'teacher' is missing" in done.err


def test_doctor_warns_about_a_new_variable(
    run: InProcessRunner, connection: Connection, folder: Path, redis_url: str
) -> None:
    enqueue(connection, to="ada@example.com", template="NOTE", parameters={"pupil": "Zeynep"}, send_at=LATER)

    done = run(
        "doctor",
        "--json",
        OUTBOX_MAIL_TEMPLATES=str(folder),
        OUTBOX_MAIL_BROKER_URL=redis_url,
        OUTBOX_MAIL_PROVIDER_URL="memory://",
    )

    [check] = [check for check in done.json["checks"] if check["name"] == "pending emails"]
    assert check["level"] == "warning"
    assert "'teacher' is missing" in check["found"]
    assert "Zeynep" not in done.out + done.err


def test_doctor_warns_about_a_removed_template(connection: Connection, settings: Settings) -> None:
    insert_email(connection, template="REMOVED")

    assert "template_not_found" in read_warning(connection, settings).found


@pytest.mark.parametrize(
    "columns",
    [
        {"created_at": timedelta(days=-30)},
        {"created_at": timedelta(0)},
        {"locale": "tr"},
        {"schema_version": 2},
        {"template": "RARE"},
        {"template": "RARE", "published_at": timedelta(0)},
        {"template": "RARE", "hold_id": 1},
    ],
    ids=["oldest", "newest", "locale", "schema version", "template", "published", "held"],
)
def test_sample_is_bounded_and_varied(connection: Connection, folder: Path, columns: dict[str, Any]) -> None:
    (folder / "NOTE/body.txt").write_text("{{ teacher.name }}")
    created_at = SQL("now() - n * interval '1 hour'")
    insert_emails(connection, 500, parameters={"teacher": {"name": "Grace"}}, created_at=created_at)
    id_ = insert_email(connection, parameters={"teacher": {}}, **{"created_at": timedelta(days=-10), **columns})

    report = render_pending_emails(connection, Templates([folder]), None)

    [failure] = report.failures
    assert str(id_) in failure
    assert report.checked_count == SAMPLE_SIZE + ("template" in columns)


def insert_reminders(connection: Connection, *thirds: dict[str, Any]) -> None:
    """Insert 200 emails with each set of parameters, from the oldest to the newest."""
    for days, parameters in enumerate(thirds, -len(thirds)):
        insert_emails(connection, 200, parameters=parameters, created_at=timedelta(days=days), due_at=LATER)


def test_each_set_of_parameter_names_is_rendered(
    run: InProcessRunner, connection: Connection, folder: Path, settings: Settings
) -> None:
    insert_reminders(connection, COMPLETE, {"pupil": "Zeynep"}, COMPLETE)

    assert "'teacher' is missing" in read_warning(connection, settings).found
    assert "'teacher' is missing" in push(run, folder)
    assert "'teacher' is missing" in run("templates", "activate", "NOTE", "1", "--reason", "r").err


def test_encrypted_parameters_count_as_names(connection: Connection, folder: Path) -> None:
    keys = parse_encryption_keys(KEYS)
    for number in range(300):
        id_ = uuid4()
        secrets = {"pupil": "Zeynep"} if number == 150 else COMPLETE
        parameters = encrypt_parameters(id_, secrets, secrets, keys)
        insert_email(connection, id=id_, parameters=parameters, created_at=timedelta(hours=-number))

    [failure] = render_pending_emails(connection, Templates([folder]), keys).failures

    assert "'teacher' is missing" in failure


@pytest.mark.parametrize(("sets", "is_reached"), [(3, False), (2, True)])
def test_bound_on_sets_of_names_is_reported(
    connection: Connection, folder: Path, monkeypatch: pytest.MonkeyPatch, sets: int, is_reached: bool
) -> None:
    monkeypatch.setattr(pending_emails, "_MAX_NAME_SETS", sets)
    insert_reminders(connection, COMPLETE, COMPLETE | {"room": 1}, COMPLETE | {"floor": 1})

    report = render_pending_emails(connection, Templates([folder]), None)

    assert [f"more than {sets} sets" in reason for reason in report.omissions] == [True] * is_reached


def test_large_backlog_is_reported_and_hides_no_other_template(
    connection: Connection, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pending_emails, "_MAX_COMPARED_EMAILS", 600)
    (folder / "NEWS").mkdir()
    (folder / "NEWS/subject.txt").write_text("News")
    (folder / "NEWS/body.txt").write_text("{{ pupil }}")
    insert_emails(connection, 2000, template="NEWS", parameters=COMPLETE)
    insert_reminders(connection, COMPLETE, COMPLETE)
    id_ = insert_email(connection, parameters={"pupil": "Zeynep"}, created_at=timedelta(hours=-36))

    report = render_pending_emails(connection, Templates([folder]), None)

    [failure], [reason] = report.failures, report.omissions
    assert str(id_) in failure
    assert reason.startswith("NEWS: ")
    assert "about 500 of 2,000" in reason


def test_emails_that_need_no_current_template_are_left_out(connection: Connection, settings: Settings) -> None:
    insert_email(connection, "SENT")
    insert_email(connection, "FAILED")
    insert_email(connection, template=PRERENDERED_NAMES[0])
    insert_email(connection, template_version=uuid4())

    assert check_pending_emails(connection, settings) == []


def test_types_locale_and_schema_version_are_applied(connection: Connection, folder: Path, settings: Settings) -> None:
    (folder / "NOTE/tr").mkdir()
    (folder / "NOTE/tr/body.txt").write_text("{{ days[1].year if schema_version == 2 else teacher }}")
    parameters = {"days": {1: date(2030, 1, 1)}}
    enqueue(connection, to="ada@example.com", template="NOTE", parameters=parameters, locale="tr", schema_version=2)

    assert [result.level for result in check_pending_emails(connection, settings)] == [Severity.OK]


def test_missing_key_is_reported(
    run: InProcessRunner, connection: Connection, folder: Path, settings: Settings
) -> None:
    id_ = uuid4()
    insert_email(
        connection, id=id_, parameters=encrypt_parameters(id_, COMPLETE, ["pupil"], parse_encryption_keys(KEYS))
    )

    assert "OUTBOX_MAIL_PARAMETER_KEYS" in read_warning(connection, settings).found
    assert "not checked" in push(run, folder)
    assert "not checked" in push(run, folder, OUTBOX_MAIL_PARAMETER_KEYS="malformed")
    assert push(run, folder, OUTBOX_MAIL_PARAMETER_KEYS=KEYS) == ""


def test_missing_privilege_is_reported(connection: Connection, settings: Settings) -> None:
    insert_email(connection)

    with connection.transaction(force_rollback=True):
        connection.execute("GRANT USAGE ON SCHEMA outbox_mail TO pg_monitor; SET LOCAL ROLE pg_monitor")

        assert "outbox_worker" in read_warning(connection, settings).advice


def test_timeout_is_only_a_warning(
    connection: Connection, database_url: str, settings: Settings, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pending_emails, "_TIMEOUT_SECONDS", 0.05)

    with psycopg.connect(database_url) as other:
        other.execute("LOCK email_messages")

        assert "not checked" in read_warning(connection, settings).found


@pytest.mark.parametrize("query", ["_SAMPLE_SQL", "_COUNTS_SQL", "_NAME_SETS_SQL"])
def test_finished_emails_are_not_read(connection: Connection, query: str) -> None:
    insert_emails(connection, 10_000, "SENT")
    insert_emails(connection, 50)
    connection.execute("ANALYZE email_messages")

    arguments = {"names": None, "steps": "{}", "sampled": [], "limit": 10}
    plan = str(connection.execute(f"EXPLAIN {getattr(pending_emails, query)}", arguments).fetchall())

    assert "email_messages_due" in plan
    assert "Seq Scan" not in plan
