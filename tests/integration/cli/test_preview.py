"""The ``preview`` and ``send-test`` commands."""

import email
import email.policy
import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from psycopg.types.json import Jsonb

from outbox_mail.testing.sink import Sink
from tests.support.command_runner import CommandResult
from tests.support.commands import InProcessRunner
from tests.support.emails import insert_email

Preview = Callable[..., CommandResult]
NAME = '{"name": "A<b"}'


MANIFEST = """schema_version = 2
sensitive = ["code", "secrets", "link"]
[parameters]
code = "integer"
link = "url"
secrets = { type = "list" }
name = "string"
[upgrade.1]
rename = { pin = "code" }
[samples.default]
code = 111
link = "https://shop.com/default"
secrets = []
name = "Default"
[samples.other]
code = 222
link = "https://shop.com/other"
secrets = ["s"]
name = "Other"
"""


@pytest.fixture
def secret_template(templates: Path) -> None:
    """Write a template with samples and sensitive parameters."""
    (templates / "SECRET").mkdir()
    (templates / "SECRET/template.toml").write_text(MANIFEST)
    (templates / "SECRET/subject.txt").write_text("{{ code }} for {{ name }}")
    (templates / "SECRET/body.html").write_text("<p>{{ link }} {{ secrets | join }} {{ code + 1 }}</p>")


@pytest.fixture
def sink() -> Iterator[Sink]:
    """A mail server."""
    with Sink() as sink:
        yield sink


@pytest.fixture
def command(run: InProcessRunner, templates: Path, sink: Sink) -> Preview:
    """Run the CLI with templates and an SMTP server, and by default without a database."""

    def run_command(*arguments: str, stdin: str | None = None, **settings: str | None) -> CommandResult:
        given = {"OUTBOX_MAIL_DATABASE_URL": None, "OUTBOX_MAIL_TEMPLATES": str(templates)} | settings
        return run(*arguments, stdin=stdin, OUTBOX_MAIL_PROVIDER_URL=sink.url, **given)

    return run_command


@pytest.mark.quick
def test_preview_shows_subject_and_bodies_without_a_database(command: Preview) -> None:
    shown = command(
        "preview", "HELLO", "--parameters", "-", stdin=NAME, OUTBOX_MAIL_DEFAULT_SENDER="Shop <shop@example.com>"
    )

    assert shown.code == 0
    assert "Hello A<b" in shown.out
    assert "Shop <shop@example.com>" in shown.out
    assert "<p>A&lt;b, 1.5</p>" in shown.out


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_parameters_file_accepts_windows_encodings(command: Preview, tmp_path: Path, encoding: str) -> None:
    file = tmp_path / "p.json"
    file.write_bytes('{\r\n  "name": "Ayşe"\r\n}\r\n'.encode(encoding))

    assert command("preview", "HELLO", "--parameters", str(file), "--text").out == "Ayşe, 1.5\n"


@pytest.mark.parametrize(
    ("content", "reason"),
    [('{"name": "Ayşe"}'.encode("cp1254"), "not UTF-8 (line 1, byte 12)"), (b"\r\n", "must not be empty")],
)
def test_unreadable_parameters_are_rejected(command: Preview, tmp_path: Path, content: bytes, reason: str) -> None:
    file = tmp_path / "p.json"
    file.write_bytes(content)

    refused = command("preview", "HELLO", "--parameters", str(file))

    assert refused.code == 2
    assert reason in refused.err


def test_preview_prints_single_body_with_localised_numbers(command: Preview) -> None:
    def run_preview(*more: str, **settings: str) -> str:
        return command("preview", "HELLO", "--parameters", "-", *more, stdin=NAME, **settings).out

    assert run_preview("--html") == "<p>A&lt;b, 1.5</p>\n"
    assert run_preview("--text") == "A<b, 1.5\n"
    assert run_preview("--text", "--locale", "tr") == "A<b, 1,5\n"
    assert run_preview("--text", OUTBOX_MAIL_DEFAULT_LOCALE="de") == "A<b, 1,5\n"


def test_preview_reports_empty_body(command: Preview, templates: Path) -> None:
    (templates / "HELLO/body.html").write_text("{% if name == 'Ali' %}<p>Hello</p>{% endif %}")

    ran = command("preview", "HELLO", "--parameters", "-", stdin=NAME)

    assert ran.code == 0
    assert "empty_content" in ran.out


def test_preview_as_json_has_all_parts(command: Preview) -> None:
    told = command("preview", "HELLO", "--parameters", "-", "--json", stdin=NAME).json

    assert told["subject"] == "Hello A<b"
    assert told["text"] == "A<b, 1.5"
    assert told["html"] == "<p>A&lt;b, 1.5</p>"


def test_preview_prints_the_whole_mail(command: Preview) -> None:
    shown = command("preview", "HELLO", "--parameters", "-", "--eml", stdin=NAME)

    mail = email.message_from_string(shown.out, policy=email.policy.default)
    assert mail["Subject"] == "Hello A<b"
    assert mail["To"] == "preview@example.com"
    assert [part.get_content_type() for part in mail.iter_parts()] == ["text/plain", "text/html"]


@pytest.mark.parametrize("bad", ["[1]", "{", "NaN", "[" * 100_000, '{"a": 1}'])
def test_invalid_parameters_give_one_line_error(command: Preview, bad: str) -> None:
    for what in (["preview", "HELLO"], ["send-test", "HELLO", "--to", "me@example.com"]):
        refused = command(*what, "--parameters", bad if bad.startswith("{") else "-", stdin=bad)

        assert refused.code in {1, 2}
        assert refused.err.count("\n") == 1


@pytest.mark.parametrize(
    ("arguments", "code"),
    [
        (["preview", "../HELLO"], 1),
        (["preview", "PLAIN", "--html"], 2),
        (["preview", "PLAIN", "--open"], 2),
        (["preview", "PLAIN", "--html", "--eml"], 2),
        (["preview", "PLAIN", "--parameters", "/"], 2),
        (["preview", "PLAIN", "--schema-version", "2"], 2),
        (["preview", "PLAIN", "--locale", "tr TR"], 2),
        (["send-test", "PLAIN"], 2),
        (["send-test", "PLAIN", "--to", "nobody"], 2),
        (["send-test", "PLAIN", "--to", "a@example.com\r\nBcc: b@example.com"], 2),
        (["send-test", "MISSING", "--to", "a@example.com"], 1),
    ],
)
def test_invalid_request_is_reported(command: Preview, sink: Sink, arguments: list[str], code: int) -> None:
    assert command(*arguments).code == code
    assert sink.accepted == []


def test_preview_error_does_not_suggest_requeue(command: Preview, templates: Path) -> None:
    (templates / "PLAIN/body.txt").write_text("{{ 1 | nothing }}")

    for name in ("MISSING", "PLAIN"):
        said = command("preview", name).err
        assert name in said
        assert "requeue" not in said


def test_send_test_prints_provider_response(command: Preview, sink: Sink) -> None:
    done = command("send-test", "HELLO", "--to", "Ayşe <me@example.com>", "--parameters", "-", "--json", stdin=NAME)

    [mail] = sink.accepted
    assert done.code == 0
    assert done.json["accepted"] is True
    assert done.json["message_id"] == mail.message_id
    assert "SINK" in done.json["provider_message_id"]
    assert mail.recipients == ("me@example.com",)
    assert b"\r\nX-Outbox-Mail-Test: yes\r\n" in mail.data
    assert "accepted the email for me@example.com" in command("send-test", "PLAIN", "--to", "me@example.com").out


@pytest.mark.parametrize("to", ["refused@example.com", "deferred@example.com"])
def test_send_test_reports_rejection(command: Preview, to: str) -> None:
    done = command("send-test", "PLAIN", "--to", to, "--json")

    assert done.code == 1
    assert done.json["accepted"] is False
    assert done.json["code"] in {"550", "451"}
    assert "did not accept" in command("send-test", "PLAIN", "--to", to).out


def test_send_test_reports_unreachable_server(command: Preview, sink: Sink) -> None:
    sink.stop()

    done = command("send-test", "PLAIN", "--to", "me@example.com")

    assert done.code == 1
    assert "did not accept" in done.out


def test_send_test_without_provider_does_not_report_acceptance(run: InProcessRunner, templates: Path) -> None:
    here = {"OUTBOX_MAIL_TEMPLATES": str(templates), "OUTBOX_MAIL_PROVIDER_URL": None}

    refused = run("send-test", "PLAIN", "--to", "me@example.com", **here)

    assert refused.code == 2
    assert "OUTBOX_MAIL_PROVIDER_URL: is not set" in refused.err
    printed = run("send-test", "PLAIN", "--to", "me@example.com", **here | {"OUTBOX_MAIL_PROVIDER_URL": "console:"})
    assert "accepted the email for me@example.com" in printed.out


def test_send_test_enqueues_a_message_for_the_workers(command: Preview, sink: Sink, database_url: str) -> None:
    done = command(
        "send-test",
        "HELLO",
        "--to",
        "me@example.com",
        "--parameters",
        "-",
        "--enqueue",
        "--json",
        stdin=NAME,
        OUTBOX_MAIL_DATABASE_URL=database_url,
    )

    shown = command("show", done.json["id"], "--json", OUTBOX_MAIL_DATABASE_URL=database_url).json
    assert shown["status"] == "PENDING"
    assert shown["template"] == "HELLO"
    assert shown["tags"] == ["test"]
    assert json.loads(json.dumps(shown["headers"])) == {"X-Outbox-Mail-Test": "yes"}
    assert sink.accepted == []
    broken = command("send-test", "HELLO", "--to", "me@example.com", "--enqueue", OUTBOX_MAIL_DATABASE_URL=database_url)
    assert broken.code == 1
    assert len(command("list", "--json", OUTBOX_MAIL_DATABASE_URL=database_url).json["messages"]) == 1


def test_preview_uses_template_sample(command: Preview, secret_template: None) -> None:
    def subject(*more: str) -> str:
        return str(command("preview", "SECRET", *more, "--json").json["subject"])

    assert subject() == "111 for Default"
    assert subject("--sample", "other") == "222 for Other"
    refused = command("preview", "SECRET", "--sample", "none")
    assert refused.code == 2
    assert refused.out == ""
    assert "default, other" in refused.err
    assert command("preview", "HELLO", "--sample", "none").code == 2
    assert command("preview", "HELLO", "--sample", "x", "--parameters", "-", stdin=NAME).code == 2


@pytest.mark.parametrize(
    ("setting", "code"),
    [
        ("REDIRECT_TO=qa@example.org", "recipient_not_allowed"),
        ("ALLOWED_DOMAINS=example.org", "recipient_not_allowed"),
        ("DRY_RUN=true", "dry_run"),
    ],
)
def test_send_test_applies_staging_rules(command: Preview, sink: Sink, setting: str, code: str) -> None:
    name, value = setting.split("=")
    told = command(
        *("send-test", "HELLO", "--to", "me@example.com", "--parameters", "-", "--json"),
        stdin=NAME,
        **{f"OUTBOX_MAIL_{name}": value},
    )

    assert told.code == 1
    assert told.json["accepted"] is False
    assert told.json["code"] == code
    assert sink.accepted == []


def test_send_test_takes_a_sample(command: Preview, secret_template: None, sink: Sink) -> None:
    assert command("send-test", "SECRET", "--to", "me@example.com", "--sample", "other").code == 0
    assert b"Subject: 222 for Other" in sink.accepted[0].data


@pytest.fixture
def insert_message(connection: Any) -> Callable[[str, dict[str, Any], int], str]:
    """A function that inserts a message with plain SQL and returns its id."""

    def insert(template: str, parameters: dict[str, Any], version: int) -> str:
        id_ = insert_email(
            connection,
            to=["Ay <ay@shop.com>"],
            cc=["b@shop.com"],
            sender="Shop <hi@shop.com>",
            template=template,
            parameters=parameters,
            schema_version=version,
            attachments=Jsonb([{"filename": "a.pdf", "storage_ref": "file:///nowhere/a.pdf"}]),
        )
        return str(id_)

    return insert


@pytest.mark.parametrize(("name", "version"), [("code", 2), ("pin", 1)])
def test_stored_message_preview_hides_sensitive_parameters(
    command: Preview, secret_template: None, insert_message: Any, database_url: str, name: str, version: int
) -> None:
    values = {name: 424242, "link": "https://shop.com/secret", "secrets": ["hush", {"a": "hush"}], "name": "Ay"}
    id_ = insert_message("SECRET", values, version)

    for how in ([], ["--json"], ["--html"], ["--text"], ["--eml"]):
        shown = command("preview", id_, *how, OUTBOX_MAIL_DATABASE_URL=database_url)
        assert shown.code == 0, shown.err
        assert not [word for word in ("424242", "424243", "hush", "/secret") if word in shown.out]
    told = command("preview", id_.upper(), "--json", OUTBOX_MAIL_DATABASE_URL=database_url).json
    assert told["subject"] == "0 for Ay"
    mail = email.message_from_string(
        command("preview", id_, "--eml", OUTBOX_MAIL_DATABASE_URL=database_url).out, policy=email.policy.default
    )
    assert mail["To"] == "Ay <ay@shop.com>"
    assert mail["Cc"] == "b@shop.com"
    assert mail["From"] == "Shop <hi@shop.com>"
    assert "X-Outbox-Mail-Test" not in mail
    assert list(mail.iter_attachments()) == []


def test_unreadable_manifest_blocks_preview(
    command: Preview, secret_template: None, insert_message: Any, database_url: str, templates: Path
) -> None:
    id_ = insert_message("SECRET", {"code": 424242, "link": "https://shop.com", "secrets": [], "name": "Ay"}, 2)
    (templates / "SECRET/template.toml").write_text("broken")

    shown = command("preview", id_, OUTBOX_MAIL_DATABASE_URL=database_url)

    assert shown.code == 1
    assert shown.out == ""
    assert shown.err.count("\n") == 1


def test_preview_rejects_unknown_id_or_extra_parameters(command: Preview, database_url: str) -> None:
    nobody = "01990000-0000-7000-8000-000000000000"

    assert command("preview", nobody, OUTBOX_MAIL_DATABASE_URL=database_url).code == 1
    assert command("preview", nobody, "--sample", "x", OUTBOX_MAIL_DATABASE_URL=database_url).code == 2
    assert command("preview", nobody).code == 2
