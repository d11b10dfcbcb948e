"""``outbox-mail templates check`` reports problems with their template, locale, file and line."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from outbox_mail.mail.templates.storage.sources import EMPTY_SOURCE
from outbox_mail.operations.doctor.finding import Severity
from outbox_mail.operations.doctor.templates import check_templates
from outbox_mail.settings import Settings
from tests.support.command_runner import CommandResult
from tests.support.commands import InProcessRunner
from tests.support.sample_templates import GOOD

Check = Callable[..., CommandResult]


@pytest.fixture
def check(tmp_path: Path) -> Check:
    """Run ``templates check`` on the test's templates, without a database or settings."""
    command = InProcessRunner(OUTBOX_MAIL_TEMPLATES=str(tmp_path))
    return lambda *arguments: command("templates", "check", *arguments)


def parse_findings(ran: CommandResult) -> list[tuple[Any, ...]]:
    return [(one["code"], one["error"], one["locale"], one["file"], one["line"]) for one in ran.json["findings"]]


@pytest.mark.quick
def test_valid_template_passes(write: Any, check: Check) -> None:
    write("GOOD", GOOD)

    assert check().code == 0
    assert check().out == "GOOD: good\n1 template, 0 errors, 0 warnings\n"
    assert check("--json").json == {"templates": ["GOOD"], "findings": []}


@pytest.mark.parametrize(
    ("changed", "expected"),
    [
        ({"body.html": "<p>{{ name }</p>"}, ("template_error", True, "", "X/body.html", 1)),
        ({"subject.txt": "\n{{ nam }}"}, ("parameter_undeclared", True, "", "X/subject.txt", 2)),
        (
            {"subject.txt": "{{ other | default('x') }}{{ name }}"},
            ("parameter_undeclared", True, "", "X/subject.txt", 1),
        ),
        ({"subject.txt": "{{ '' }}"}, ("template_error", True, "", "", None)),
        ({"subject.txt": "{{ name[:0] }}"}, ("template_error", True, "", "X/subject.txt", None)),
        ({"body.html": "a<img alt='' src='gone.png'>"}, ("template_error", True, "", "X/body.html", None)),
        ({"body.html": "a<img alt='' src='{{ name }}.png'>"}, ("image_unreachable", True, "", "X/body.html", None)),
        ({"subject.txt": "{{ name }}" + "x" * 100}, ("subject_too_long", False, "", "X/subject.txt", None)),
        (
            {"body.html": "a\n{% if no %}{% include 'gone.html' %}{% endif %}"},
            ("file_missing", True, "", "X/body.html", 2),
        ),
        ({"body.html": "{% extends 'gone.html' %}"}, ("file_missing", True, "", "X/body.html", 1)),
        (
            {"body.html": "{% if no %}\n{% include 'key.pem' %}{% endif %}"},
            ("file_missing", True, "", "X/body.html", 2),
        ),
        (
            {"body.html": "{% if no %}\n<a {% if a %}id='a' {% endif %}href=' java\nscript:{{ x }}'>{% endif %}"},
            ("link_scheme", True, "", "X/body.html", 2),
        ),
        ({"body.html": "{#\n#}<a href=&#100;ata:text/html,x>x</a>"}, ("link_scheme", True, "", "X/body.html", 2)),
        ({"body.html": "<td\nwidth={{ name }}px>x</td>"}, ("attribute_unquoted", True, "", "X/body.html", 2)),
        (
            {"body.html": "{% include 'X/a.j2' %}", "a.j2": "{% include 'X/b' %}", "b": "<td width={{ name }}>x</td>"},
            ("attribute_unquoted", True, "", "X/b", 1),
        ),
        ({"body.html": "a\n<a href='#'>x</a>"}, ("link_placeholder", True, "", "X/body.html", 2)),
        ({"body.html": "a\n\n<img src='https://shop.com/x.png'>"}, ("image_without_alt", False, "", "X/body.html", 3)),
        ({"body.html": "a\n<table background='bg.png'>"}, ("image_unreachable", True, "", "X/body.html", 2)),
        (
            {"body.html": "<style>p { background: url('bg.png') }</style>\n<p>{{ name }}</p>"},
            ("image_unreachable", True, "", "X/body.html", 1),
        ),
        (
            {"body.html": "a\n<link rel='stylesheet' href='mail.css'>"},
            ("stylesheet_unreachable", True, "", "X/body.html", 2),
        ),
        (
            {"body.html": "a<LINK REL=StyleSheet href='https://shop.example/a.css'>"},
            ("stylesheet_remote", False, "", "X/body.html", 1),
        ),
        ({"body.html": "x" * 110_000}, ("html_too_large", False, "", "X/body.html", None)),
        ({"body.html": "<img src='https://shop.com/x.png' alt=''>"}, ("text_empty", False, "", "X/body.html", None)),
        ({"body.html": "<div style='display:none'>x</div>"}, ("empty_content", True, "", "", None)),
        ({"body.html": "{% if name == 'no' %}Hello{% endif %}"}, ("empty_content", True, "", "", None)),
        ({"body.html": "\n", "template.toml": ""}, ("empty_content", True, "", "X/body.html", None)),
        ({"body.html": "", "body.txt": "Hello"}, ("html_empty", False, "", "X/body.html", None)),
        ({"template.toml": "nonsense = 1"}, ("template_error", True, "", "X/template.toml", None)),
        (
            {"template.toml": "sender = 'a@b..com'\n" + GOOD["template.toml"]},
            ("invalid_sender", True, "", "X/template.toml", None),
        ),
        ({"template.toml": ""}, ("no_sample", False, "", "X/template.toml", None)),
        (
            {
                "template.toml": '[parameters]\nname = "string"\nold = { type = "any", optional = true }'
                '\n[samples.a]\nname = "x"'
            },
            ("parameter_unused", False, "", "X/template.toml", None),
        ),
        (
            {"template.toml": '[parameters]\nname = "string"\n[samples.a]\nname = "x"\nmore = 1'},
            ("sample_undeclared", False, "", "X/template.toml", None),
        ),
        (
            {"template.toml": 'sensitive = ["nme"]\n' + GOOD["template.toml"]},
            ("sensitive_undeclared", True, "", "X/template.toml", None),
        ),
        (
            {"template.toml": '[parameters]\nname = "string"\n[samples.a]\n'},
            ("parameter_missing", True, "", "X/template.toml", None),
        ),
        (
            {"template.toml": '[parameters]\nname = "string"\n[samples.a]\nname = 1'},
            ("parameter_invalid", True, "", "X/template.toml", None),
        ),
        ({"tr/subject.txt": "Merhaba {{ name }}"}, ("two_languages", True, "tr", "X/body.html", None)),
        ({"body.html": "<p>{{ name }}</p>\n{ name }"}, ("brace_missing", True, "", "X/body.html", 2)),
        ({"tr_TR/subject.txt": "Merhaba {{ name }}"}, ("two_languages", True, "tr-TR", "X/body.html", None)),
        ({"tr_TR/subject.txt": "x", "tr-TR/subject.txt": "x"}, ("locale_unread", True, "", "X/tr_TR", None)),
        ({"turkish/subject.txt": "Merhaba {{ name }}"}, ("locale_unread", True, "", "X/turkish", None)),
        (
            {"tr/body.html": "<p>{{ name }}</p><a>x</a>", "tr/subject.txt": "x"},
            ("link_empty", True, "tr", "X/tr/body.html", None),
        ),
    ],
)
def test_finding_includes_location(
    write: Any, check: Check, changed: dict[str, str], expected: tuple[Any, ...]
) -> None:
    write("X", GOOD | changed)

    ran = check("--json")

    assert expected in parse_findings(ran)
    assert ran.code == int(any(one["error"] for one in ran.json["findings"]))
    assert all(one["problem"] and one["advice"] for one in ran.json["findings"])
    assert "requeue" not in ran.out
    assert not any(one["advice"].endswith(("and", ",")) for one in ran.json["findings"])


@pytest.mark.parametrize(("paragraphs", "blames_inlining"), [(1000, True), (1, False)])
def test_clipping_advice_names_inlining_if_it_crossed_the_limit(
    write: Any, check: Check, paragraphs: int, *, blames_inlining: bool
) -> None:
    style = f"<style>p {{ font-family: {'a' * 120} }}</style>"
    text = "x" if blames_inlining else "x" * 110_000
    write("X", GOOD | {"body.html": style + "{{ name }}" + f"<p>{text}</p>" * paragraphs})

    [advice] = [one["advice"] for one in check("--json").json["findings"] if one["code"] == "html_too_large"]

    assert ("inline_css = false" in advice) == blames_inlining
    assert "<style>" not in advice


def test_missing_file_is_reported_once(write: Any, check: Check) -> None:
    write("X", GOOD | {"body.html": "<p>{{ name }}</p>{% include 'gone.html' %}"})

    assert parse_findings(check("--json")) == [("file_missing", True, "", "X/body.html", 1)]


def test_inline_image_is_referenced_by_file_name(write: Any, check: Check) -> None:
    write("X", GOOD | {"body.html": "{{ name }}\n<img src='images/logo.png'>", "images/logo.png": "picture"})

    ran = check("--json")

    assert parse_findings(ran) == [("image_without_alt", False, "", "X/body.html", 2)]
    assert ran.json["findings"][0]["problem"].startswith("<img src='logo.png'> has no alt text")


def test_only_declared_object_fields_are_checked(write: Any, check: Check) -> None:
    manifest = """[parameters]
customer = { type = "object", fields = { name = "string" } }
order = "object"
[samples.default]
customer = { name = "x", nmae = "y" }
order = { number = 1 }"""
    write("X", GOOD | {"template.toml": manifest, "subject.txt": "{{ customer.nmae }}{{ order.number }}"})
    write("X", {"body.html": "{% for k, v in customer.items() %}{{ k }}{% endfor %}{{ schema_version }}"})

    ran = check("--json")

    assert parse_findings(ran) == [("parameter_undeclared", True, "", "X/subject.txt", 1)]
    assert "customer.nmae" in ran.json["findings"][0]["problem"]


def test_link_parameter_must_be_declared_as_url(write: Any, check: Check) -> None:
    manifest = """
[parameters]
good = "url"
bad = "string"
lines = { type = "list", items = { type = "object", fields = { good = "url", bad = "string" } } }
[samples.default]
good = "https://shop.com/"
bad = "https://shop.com/"
lines = [{ good = "https://shop.com/", bad = "https://shop.com/" }]"""
    body = """{% extends "_layout.html" %}{% set home = "https://shop.com/" %}{% block content %}
<a href="{{ good }}">x</a><a href="{{ 'https://shop.com/' ~ bad }}">x</a><a href="https://shop.com/{{ bad }}">x</a>
<a href="mailto:{{ bad }}">x</a>{% for line in lines %}<a href="{{ line.good }}">x</a>
<a href="{{ line.bad }}">x</a>{% endfor %}
<a href="{% if bad %} {{ bad | trim }}{% endif %}">x</a>
{% endblock %}"""
    layout = '<a href="{{ home }}">x</a>{% block content %}{% endblock %}'
    write("X", GOOD | {"template.toml": manifest, "subject.txt": "x", "body.html": body, "../_layout.html": layout})

    ran = check("--json")

    assert [(one["code"], one["line"]) for one in ran.json["findings"]] == [("link_untyped", 4), ("link_untyped", 5)]
    assert "'lines[].bad'" in ran.json["findings"][0]["problem"]
    assert ran.code == 0


def test_sample_may_contain_placeholder_link(write: Any, check: Check) -> None:
    manifest = '[parameters]\nname = "url"\n[samples.default]\nname = "https://example.com/1"\n'
    write("X", GOOD | {"template.toml": manifest, "body.html": '<a href="{{ name }}">x</a>'})

    assert parse_findings(check("--json")) == []
    write("X", {"body.html": '{{ name }}<a href="https://example.com/2?a=1&amp;b=2">x</a>'})
    assert parse_findings(check("--json")) == [("link_placeholder", True, "", "X/body.html", 1)]


def test_warnings_fail_only_in_strict_mode(write: Any, check: Check) -> None:
    write("X", GOOD | {"template.toml": ""})

    assert check().code == 0
    assert check("--strict").code == 1
    assert check().out.startswith("warning X, X/template.toml: ")


def test_check_selects_templates_by_name(write: Any, check: Check, tmp_path: Path) -> None:
    write("GOOD", GOOD)
    write("BAD", GOOD | {"body.html": "{{"})

    assert check("GOOD").code == 0
    assert check().code == 1
    itself = InProcessRunner(OUTBOX_MAIL_TEMPLATES=str(tmp_path / "GOOD"))("templates", "check")
    assert itself.code == 2
    assert "Use its parent folder" in itself.err
    refused = check("GOOD", "../GOOD")
    assert refused.code == 1
    assert refused.out == ""
    assert refused.err.count("\n") == 1
    assert "BAD, GOOD" in refused.err


def test_layout_error_is_reported_once_per_template(write: Any, check: Check) -> None:
    samples = GOOD["template.toml"] + '[samples.more]\nname = "B"\n'
    write("_layout", {"mail.html": '<a href="#">x</a>\n{% block body %}{% endblock %}'})
    body = "{% extends '_layout/mail.html' %}{% block body %}{{ name }}{% endblock %}"
    write(
        "X", GOOD | {"template.toml": samples, "body.html": body, "tr/subject.txt": "{{ name }}", "tr/body.html": body}
    )

    assert parse_findings(check("--json")) == [("link_placeholder", True, "", "_layout/mail.html", 1)]


@pytest.mark.parametrize(
    ("files", "advice"),
    [
        ([], "own subfolder"),
        (["welcome.html", "reset.txt"], "move welcome.html to welcome/body.html"),
        (["emails/welcome.html"], "own subfolder"),
        (["subject.txt", "body.html", "tr/subject.txt", "tr/body.html"], "its parent folder"),
    ],
)
def test_every_command_explains_a_wrong_layout(
    write: Any, tmp_path: Path, database_url: str, files: list[str], advice: str
) -> None:
    write(".", dict.fromkeys(files, "Hello"))
    command = InProcessRunner(OUTBOX_MAIL_TEMPLATES=str(tmp_path), OUTBOX_MAIL_DATABASE_URL=database_url)

    for arguments in (
        ["templates", "check"],
        ["templates", "push", str(tmp_path), "--reason", "first version"],
        ["preview", "welcome"],
    ):
        ran = command(*arguments)
        assert ran.code != 0
        assert advice in ran.err
    settings = Settings(database_url=database_url, templates=(str(tmp_path),))
    assert advice in check_templates(settings).advice


def test_project_without_templates_passes(
    write: Any, tmp_path: Path, database_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert InProcessRunner(OUTBOX_MAIL_TEMPLATES=EMPTY_SOURCE)("templates", "check").code == 0

    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("DJANGO_SETTINGS_MODULE", raising=False)
    write("templates", {"base.html": "{% load static %}"})
    assert check_templates(Settings(database_url=database_url)).level is Severity.PROBLEM
    Path("manage.py").touch()
    assert check_templates(Settings(database_url=database_url)).level is Severity.OK


@pytest.fixture
def django_project(write: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Work in a Django project whose ``templates`` folder has files with the names that outbox templates use."""
    monkeypatch.chdir(tmp_path)
    Path("manage.py").touch()
    write("templates", {"base.html": "{% load static %}{% block content %}{% endblock %}"})
    write("templates/blog", {"body.html": "<p>{{ post|truncatewords:30 }}</p>", "list.html": "{{ posts }}"})
    write("templates/registration", {"subject.txt": "{% load i18n %}Activate your account"})
    bodies = {
        "tag": "{% url 'home' %}",
        "filter": '{{ day|date:"Y" }}',
        "layout": '{% extends "base.html" %}',
        "escaping": "{% autoescape off %}{{ name }}{% endautoescape %}",
    }
    for name, body in bodies.items():
        write(f"templates/emails/{name}", {"subject.txt": "Hello", "body.html": body})


@pytest.mark.usefixtures("django_project")
def test_django_templates_are_ignored(write: Any, database_url: str) -> None:
    settings = Settings(database_url=database_url)
    assert check_templates(settings).level is Severity.OK
    ran = InProcessRunner()("templates", "check", "--json")
    assert ran.code == 0
    assert ran.json["templates"] == []

    write("templates/welcome", {"subject.txt": "Hello", "body.txt": "Welcome"})

    assert check_templates(settings).found == "1 in templates"
    assert InProcessRunner()("templates", "check", "--json").json["templates"] == ["welcome"]


@pytest.mark.usefixtures("django_project")
@pytest.mark.parametrize(
    ("name", "files"),
    [
        ("WELCOME", {"body.html": "{% load static %}"}),
        ("welcome", {"template.toml": "", "body.html": "{% load static %}"}),
        ("welcome", {"subject.txt": "Hello"}),
        ("welcome", {"body.html": "<p>Welcome</p>"}),
        ("welcome", {"subject.txt": "Hello", "body.html": "{{ name }"}),
        ("welcome", {"subject.txt": "Hello", "body.html": '{% include "welcome/body.html" %}'}),
        ("welcome", {"subject.txt": "Hello", "body.html": '{% extends "misspelled.html" %}'}),
    ],
)
def test_broken_template_beside_django_templates_is_reported(
    write: Any, database_url: str, name: str, files: dict[str, str]
) -> None:
    write(f"templates/{name}", files)

    assert "errors in 1 of 1 template" in check_templates(Settings(database_url=database_url)).found
    assert InProcessRunner()("templates", "check").code == 1


@pytest.mark.usefixtures("django_project")
def test_django_template_is_checked_on_request(database_url: str) -> None:
    assert check_templates(Settings(database_url=database_url, templates=("templates",))).level is Severity.PROBLEM
    assert InProcessRunner(OUTBOX_MAIL_TEMPLATES="templates")("templates", "check").code == 1
    assert InProcessRunner()("templates", "check", "emails/tag").code == 1


def test_translations_without_a_default_locale_are_reported(write: Any, check: Check) -> None:
    write("WELCOME/en", GOOD)
    write("shop/welcome", GOOD)

    assert [(one["template"], one["code"]) for one in check("--json").json["findings"]] == [
        ("WELCOME/en", "locale_unread")
    ]


@pytest.mark.parametrize("places", ["", " , "])
def test_missing_template_setting_is_reported(places: str) -> None:
    ran = InProcessRunner(OUTBOX_MAIL_TEMPLATES=places)("templates", "check")

    assert ran.code == 2
    assert "OUTBOX_MAIL_TEMPLATES" in ran.err


def test_imports_and_local_variables_are_not_parameters(write: Any, check: Check) -> None:
    write(
        "_layout",
        {"mail.html": "{% block body %}{% endblock %}", "parts.html": "{% macro row(x) %}{{ x }}{% endmacro %}"},
    )
    body = """{% extends "_layout/mail.html" %}{% from "_layout/parts.html" import row as line %}
        {% import "_layout/parts.html" as parts %}{% set a, b = name, 1 %}{% macro own(x) %}{{ x }}{% endmacro %}
        {% block body %}{{ line(a) }}{{ parts.row(b) }}{{ own(1) }}{{ name }}{% endblock %}"""
    write("X", GOOD | {"body.html": body})

    assert parse_findings(check("--json")) == []


@pytest.mark.parametrize(
    "files",
    [
        {"body.txt": "{{ total | abs | money('EUR') }}"},
        {"body.txt": "{{ total | tojson }}"},
        {"body.txt": "{{ 100 / (count | default(0)) }}"},
        {"body.txt": "{% set total = total | round(2) %}{{ total }}"},
        {"body.txt": "Welcome", "template.toml": '[parameters]\nname = "string"'},
    ],
)
def test_template_that_needs_parameters_is_not_reported_as_broken(
    write: Any, check: Check, tmp_path: Path, database_url: str, files: dict[str, str]
) -> None:
    write("CREDIT", {"subject.txt": "Credit note", **files})

    assert check_templates(Settings(database_url=database_url, templates=(str(tmp_path),))).level is Severity.OK
    assert check().code == 0


def test_doctor_reports_a_missing_file_after_a_parameter(write: Any, tmp_path: Path, database_url: str) -> None:
    write("CREDIT", {"subject.txt": "Credit note", "body.txt": "{{ total }}{% include 'footer.txt' %}"})

    result = check_templates(Settings(database_url=database_url, templates=(str(tmp_path),)))

    assert "'footer.txt'" in result.found


def test_preview_without_a_sample_asks_for_parameters(write: Any, tmp_path: Path) -> None:
    write("CREDIT", {"subject.txt": "Credit note", "body.txt": "{{ 100 / (count | default(0)) }}"})

    ran = InProcessRunner(OUTBOX_MAIL_TEMPLATES=str(tmp_path))("preview", "CREDIT")

    assert "needs parameters but has no sample" in ran.err


TIMES = "[samples.default]\na = 2027-01-04T14:00:00Z\nb = 2027-01-04T15:00:00Z\n"
NO_LANGUAGE = {"template.toml": TIMES}
LANGUAGE_MISSING = [("language_missing", False, "", "X/template.toml", None)]


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({"body.txt": "\n{{ a | time }} bis {{ b | time }} UTC"}, [("timezone_missing", False, "", "X/body.txt", 2)]),
        (
            {"body.txt": "{{ a | date }} {{ a | time(timezone='UTC') }} UTC"},
            [("timezone_missing", False, "", "X/body.txt", 1)],
        ),
        (
            {"body.txt": "{% include 'X/when.txt' %}", "when.txt": "UTC: {{ a | datetime }}"},
            [("timezone_missing", False, "", "X/when.txt", 1)],
        ),
        ({"body.txt": "{{ a | time('short', 'UTC') }} bis {{ b | time(timezone='UTC') }} UTC"}, []),
        ({"body.txt": "{{ a | time(timezone=none) }} UTC+1"}, []),
        ({"body.txt": "OUTCOME at {{ a | time }}"}, []),
        (
            {"body.txt": "{{ 0 | plural(other='# tests') }}", **NO_LANGUAGE},
            LANGUAGE_MISSING,
        ),
        (
            {"body.txt": "{{ 2 | money('EUR', format_type='name') }}", **NO_LANGUAGE},
            LANGUAGE_MISSING,
        ),
        ({"body.txt": "{{ a | date('d MMM') }}", **NO_LANGUAGE}, LANGUAGE_MISSING),
        ({"body.txt": "{{ a | time('short') }}", **NO_LANGUAGE}, LANGUAGE_MISSING),
        ({"body.txt": "{{ a | date(locale=none) }}", **NO_LANGUAGE}, LANGUAGE_MISSING),
        ({"body.txt": "{{ [a, b] | map('date') | join }}", **NO_LANGUAGE}, LANGUAGE_MISSING),
        ({"body.txt": "{% include 'X/' ~ 'n.txt' %}", "n.txt": "{{ a | date }}", **NO_LANGUAGE}, LANGUAGE_MISSING),
        (
            {
                "body.txt": "Hi",
                "de/subject.txt": "Hallo",
                "de/body.txt": "{% include 'X/n.txt' %}",
                "n.txt": "{{ 0 | plural(other='# tests') }}",
                **NO_LANGUAGE,
            },
            LANGUAGE_MISSING,
        ),
        ({"body.txt": "Hi", "de/subject.txt": "Hallo", "de/body.txt": "{{ a | date }}", **NO_LANGUAGE}, []),
        ({"body.txt": "{{ a | date('short') }} {{ a | datetime('dd.MM.y HH:mm') }}", **NO_LANGUAGE}, []),
        ({"body.txt": "{{ a | time }} and {{ b | time(timezone='UTC') }}"}, []),
        ({"body.txt": "{{ a | date }}"}, []),
        ({"body.txt": "{{ a | date(locale='en') }} {{ 2 | money('EUR') }}", **NO_LANGUAGE}, []),
    ],
)
def test_unstated_language_or_time_zone_is_reported_without_failing_a_strict_check(
    write: Any, check: Check, files: dict[str, str], expected: list[tuple[Any, ...]]
) -> None:
    write("X", {"subject.txt": "Hello", "template.toml": f'language = "en"\n{TIMES}', **files})

    ran = check("--strict", "--json")

    assert parse_findings(ran) == expected
    assert ran.code == 0
