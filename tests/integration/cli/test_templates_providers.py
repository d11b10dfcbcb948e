"""``templates check`` and ``doctor`` name the templates that a configured provider cannot send."""

from pathlib import Path
from typing import Any

import pytest

from outbox_mail.operations.doctor.finding import CheckResult, Severity
from outbox_mail.operations.doctor.templates import check_templates
from outbox_mail.settings import load_settings
from tests.support.command_runner import CommandResult
from tests.support.commands import InProcessRunner
from tests.support.sample_templates import GOOD

BREVO = "brevo://secret-key@?api=http://127.0.0.1:9"
POSTMARK = "postmark://secret-key@?api=http://127.0.0.1:9"
LOGO = {"body.html": "<p>{{ name }}</p><img alt='Shop' src='logo.png'>", "logo.png": "png"}
PROVIDERS = f'[providers.main]\nurl = "{BREVO}"\n[providers.spare]\nurl = "{POSTMARK}"\n'


def add_to_manifest(line: str) -> dict[str, str]:
    return {"template.toml": f"{line}\n{GOOD['template.toml']}"}


def run_check(folder: Path, **settings: str) -> CommandResult:
    variables = {f"OUTBOX_MAIL_{name.upper()}": value for name, value in settings.items()}
    return InProcessRunner(OUTBOX_MAIL_TEMPLATES=str(folder), **variables)("templates", "check", "--json")


def run_doctor(folder: Path, **settings: str) -> CheckResult:
    result = check_templates(
        load_settings(database_url="postgresql://u@127.0.0.1:9/x", templates=(str(folder),), **settings)
    )
    assert isinstance(result, CheckResult)
    return result


def list_errors(result: CommandResult) -> list[tuple[str, str]]:
    return [(finding["template"], finding["problem"]) for finding in result.json["findings"] if finding["error"]]


UNSUPPORTED = {
    "image": (LOGO, "inline images"),
    "image without a sample": (LOGO | {"template.toml": ""}, "inline images"),
    "background": (LOGO | {"body.html": "<table background='logo.png'><td>{{ name }}</table>"}, "inline images"),
    "translated image": (
        {"tr/subject.txt": "Merhaba", "tr/body.html": LOGO["body.html"], "logo.png": "png"},
        "inline images",
    ),
    "reply_to": (add_to_manifest('reply_to = ["a@shop.example", "b@shop.example"]'), "more than one Reply-To"),
    "tracking": (add_to_manifest("tracking = false"), "cannot turn tracking on or off"),
    "sender": (add_to_manifest('sender = "dükkan@shop.example"'), "non-ASCII"),
}


@pytest.mark.parametrize("case", UNSUPPORTED)
def test_check_names_an_unsupported_template(write: Any, tmp_path: Path, case: str) -> None:
    files, reason = UNSUPPORTED[case]
    write("GOOD", GOOD)
    write("WELCOME", GOOD | files)

    result = run_check(tmp_path, provider_url=BREVO)

    assert result.code == 1
    [(template, problem)] = list_errors(result)
    assert template == "WELCOME"
    assert reason in problem


@pytest.mark.parametrize("case", UNSUPPORTED)
def test_doctor_names_an_unsupported_template(write: Any, tmp_path: Path, case: str) -> None:
    files, reason = UNSUPPORTED[case]
    write("GOOD", GOOD)
    write("WELCOME", GOOD | files)

    result = run_doctor(tmp_path, provider_url=BREVO)

    assert result.level is Severity.PROBLEM
    assert result.found.startswith("WELCOME: the provider 'brevo' cannot send")
    assert reason in result.found


@pytest.mark.parametrize(
    ("files", "url"), [(LOGO, POSTMARK), (add_to_manifest("tracking = false"), f"{BREVO}&ignore_tracking=true")]
)
def test_supported_template_passes(write: Any, tmp_path: Path, files: dict[str, str], url: str) -> None:
    write("WELCOME", GOOD | files)

    assert run_check(tmp_path, provider_url=url).json["findings"] == []
    assert run_doctor(tmp_path, provider_url=url).level is Severity.OK


@pytest.mark.parametrize(
    ("route", "level", "errors"),
    [
        ('templates = ["WEL*"]\nproviders = ["main"]', Severity.PROBLEM, [True]),
        ('templates = ["WEL*"]\nproviders = ["spare"]', Severity.OK, []),
        ('templates = ["OTHER"]\nproviders = ["spare"]', Severity.WARNING, [False]),
        ('tags = ["bulk"]\nproviders = ["main"]', Severity.WARNING, [False]),
    ],
)
def test_severity_follows_the_routes(
    write: Any, tmp_path: Path, route: str, level: Severity, errors: list[bool]
) -> None:
    write("WELCOME", GOOD | LOGO)
    file = tmp_path / "providers.toml"
    file.write_text(f'{PROVIDERS}[[routes]]\n{route}\n[[routes]]\nproviders = ["main", "spare"]\n')

    assert run_doctor(tmp_path, providers=str(file)).level is level
    assert [finding["error"] for finding in run_check(tmp_path, providers=str(file)).json["findings"]] == errors


def test_check_passes_without_the_secrets_of_the_providers(write: Any, tmp_path: Path) -> None:
    write("WELCOME", GOOD | LOGO)
    file = tmp_path / "providers.toml"
    file.write_text('[providers.main]\nurl_variable = "UNSET_PROVIDER_URL"\n')

    result = run_check(tmp_path, providers=str(file))

    assert result.code == 0
    assert "the providers were not checked" in result.err


@pytest.mark.parametrize(
    ("body", "errors"),
    [("{# <img src='logo.png'> #}", []), ("{% extends 'base.html' %}{% block top %}{% endblock %}", [False])],
    ids=["comment", "replaced block"],
)
def test_image_that_is_never_rendered_is_no_error(write: Any, tmp_path: Path, body: str, errors: list[bool]) -> None:
    write("WELCOME", GOOD | {"template.toml": "", "subject.txt": "{{ name }}", "body.html": f"{body}<p>Hello</p>"})
    (tmp_path / "base.html").write_text("{% block top %}<img alt='Shop' src='logo.png'>{% endblock %}<p>Hello</p>")

    findings = run_check(tmp_path, provider_url=BREVO).json["findings"]

    assert [finding["error"] for finding in findings if finding["code"] == "not_supported"] == errors
    assert run_doctor(tmp_path, provider_url=BREVO).level is not Severity.PROBLEM


def test_check_accepts_the_templates_own_placeholder_subject(write: Any, tmp_path: Path) -> None:
    write("WELCOME", GOOD | {"subject.txt": "{{ name[:0] or '(no subject)' }}"})

    assert list_errors(run_check(tmp_path)) == []
