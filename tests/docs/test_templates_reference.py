"""The template documentation lists every key, type and filter, and its examples render as shown."""

import re
import shlex
import tomllib
from pathlib import Path
from typing import Any

import psycopg
import pytest

from outbox_mail import InvalidRequestError
from outbox_mail.mail.templates import Templates
from outbox_mail.mail.templates.data.parameters import _SPEC_KEYS, TYPES
from outbox_mail.mail.templates.manifest import _KEYS, parse_manifest
from outbox_mail.mail.templates.render_limits import RenderLimits
from outbox_mail.mail.templates.translation.locale_filters import LocaleFilters, resolve_locale
from outbox_mail.operations.templates.lint import check_templates
from tests.support.commands import InProcessRunner
from tests.support.guides import read_section

_FILE = re.compile(r"`templates/(\S+)`\n\n *```(?:jinja|toml)\n(.*?)```", re.DOTALL)


@pytest.fixture
def reference(root: Path) -> str:
    return (root / "docs/reference/templates.md").read_text()


@pytest.fixture
def guide(root: Path) -> str:
    return (root / "docs/how-to/write-a-template.md").read_text()


def read_first_column(page: str, heading: str) -> list[str]:
    """Return the names in the first column of the table whose header is ``heading``."""
    below = page.split(f"| {heading} |", 1)[1].split("\n\n", 1)[0]
    return re.findall(r"^\| `(\w+)` \|", below, re.MULTILINE)


def test_every_key_of_the_manifest_is_listed(reference: str) -> None:
    assert read_first_column(reference, "Key") == sorted(_KEYS)


def test_every_key_and_type_of_a_parameter_is_listed(reference: str) -> None:
    parameters = reference.split("### Parameters")[1]
    assert set(read_first_column(parameters, "Key")) == _SPEC_KEYS
    assert read_first_column(parameters, "Type") == sorted(TYPES)


def test_every_filter_is_listed_and_renders_as_documented(reference: str, tmp_path: Path) -> None:
    rows = re.findall(r"^\| `(\w+)` \| `(\{\{.*?\}\})` \| (.*?) \| (.*?) \|$", reference, re.MULTILINE)
    assert {name for name, *_ in rows} == LocaleFilters(resolve_locale("en")).get_filters().keys()
    for name, example, *_ in rows:
        (tmp_path / name).mkdir()
        (tmp_path / name / "subject.txt").write_text("s")
        (tmp_path / name / "body.txt").write_text(example.replace("\\|", "|"))

    libraries = [Templates([tmp_path], default_locale=locale) for locale in ("en", "tr")]
    for name, _, *shown in rows:
        assert [templates.render(name, {}).text for templates in libraries] == shown


def test_rendering_limits_match_the_code(reference: str) -> None:
    limits = RenderLimits()
    bounds = reference.split("## Rendering limits", 1)[1]
    for number in (limits.output_chars, limits.work, limits.source_bytes, limits.items):
        assert f" {number:,} " in bounds
    assert f"| {limits.cpu_seconds:g} s |" in bounds


def test_example_template_renders_in_both_locales(guide: str, tmp_path: Path) -> None:
    files = _FILE.findall(guide)
    assert len(files) == 6
    for name, text in files:
        path = tmp_path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    templates = Templates([tmp_path])
    sample = templates.get_manifest("ORDER_PAID").samples["default"]

    english, turkish = (templates.render("ORDER_PAID", sample, locale=locale) for locale in ("en", "tr-TR"))

    assert [findings for _, findings in check_templates(templates)] == [[]]
    assert english.subject == "Order A-1: we have your TRY\N{NO-BREAK SPACE}1,234.50"
    assert turkish.subject == "Sipariş A-1: ₺1.234,50 ödemeniz alındı"
    assert english.html is not None
    assert 'style="margin: 0 0 12px;"' in english.html
    assert english.text is not None
    for words in ("Dear Ayşe", "2 items", "July 1, 2026", "2 × Tea", "https://shop.example.com/orders/A-1"):
        assert words in english.text
    assert "1,000.00" in english.text
    assert "coupon" not in english.text


def test_example_producer_validates_parameters(
    guide: str, example_template: Path, connection: psycopg.Connection[Any]
) -> None:
    section = guide.partition("## Validate parameters at enqueue")[2]
    (example,) = re.findall(r"^```python\n(.*?)```", section, re.MULTILINE | re.DOTALL)
    manifest = (example_template / "template.toml").read_text()
    order = dict(parse_manifest(manifest).samples["default"])

    exec(example, {"session": connection, "order": order})
    del order["total"]
    with pytest.raises(InvalidRequestError, match=r"parameters\.total"):
        exec(example, {"session": connection, "order": order})

    assert connection.execute("SELECT template FROM email_messages").fetchall() == [("ORDER_PAID",)]


@pytest.fixture
def example_template(guide: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    for name, text in _FILE.findall(guide):
        path = Path("templates", name)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    return Path("templates/ORDER_PAID")


def read_commands(heading: str) -> list[list[str]]:
    lines = re.findall(r"^outbox-mail (.+)", read_section("write-a-template", heading), re.MULTILINE)
    return [shlex.split(line, comments=True) for line in lines]


@pytest.mark.usefixtures("example_template")
def test_example_commands_preview_send_and_check() -> None:
    run = InProcessRunner(OUTBOX_MAIL_PROVIDER_URL="console:")
    preview, send, check = read_commands("Preview and check templates")
    preview.remove("--open")

    assert "Merhaba Ayşe" in run(*preview).out
    assert "To: me@shop.example" in run(*send).out
    assert run(*check).code == 0


def test_example_commands_roll_back_a_stored_template(example_template: Path, database_url: str) -> None:
    run = InProcessRunner(OUTBOX_MAIL_DATABASE_URL=database_url, OUTBOX_MAIL_TEMPLATES="database:")
    push, history, activate = read_commands("Store templates in the database")
    for body in ("First body", "Second body"):
        (example_template / "body.txt").write_text(body)
        assert run(*push).code == 0

    assert "the new logo" in run(*history).out
    assert run(*activate).code == 0
    assert "First body" in run("preview", "ORDER_PAID", "--text").out


def test_example_upgrade_converts_parameters(guide: str) -> None:
    (text,) = re.findall(r"^```toml\n(.*?)```", guide, re.MULTILINE | re.DOTALL)
    assert set(tomllib.loads(text)["upgrade"]["1"]) == {"rename", "set", "drop"}

    upgraded = parse_manifest(text).upgrades[1].apply({"number": "A-1", "legacy": True})

    assert upgraded == {"order_number": "A-1", "currency": "TRY"}
