"""The template guides' recipes for style sheets and MJML."""

import re
from pathlib import Path

import pytest

from outbox_mail.mail.templates.library import Templates
from tests.support.guides import read_section


@pytest.fixture
def template(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    folder = tmp_path / "templates/WELCOME"
    folder.mkdir(parents=True)
    (folder / "subject.txt").write_text("Welcome")
    return folder


def read_snippets(page: str, heading: str) -> list[str]:
    return re.findall(r"```\w+\n(.*?)```", read_section(page, heading), re.DOTALL)


def test_included_style_sheet_is_inlined(template: Path) -> None:
    (template / "body.html").write_text(read_snippets("write-a-template", "Add styles")[0] + "<p>Hello</p>")
    Path("templates/_layout").mkdir()
    Path("templates/_layout/mail.css").write_text("body > p { color: #111 }\r\n", "utf-8-sig")

    assert '<p style="color: #111;">' in Templates([template.parent]).render("WELCOME", {}).html


def test_mjml_compiles_to_a_template(template: Path) -> None:
    source, script = read_snippets("reuse-jinja-templates", "Use MJML")
    Path("mjml").mkdir()
    Path("mjml/WELCOME.mjml").write_text(source)

    exec(script, {})

    templates = Templates([template.parent])
    content = templates.render("WELCOME", {"name": "<Ayşe>", "link": "https://shop.example/start"})
    assert "Welcome, &lt;Ayşe&gt;" in content.html
    assert "@media" in content.html
    assert "Get started (https://shop.example/start)" in content.text
    assert templates.render("WELCOME", {"name": "Ada"}).text == "Welcome, Ada"
