"""The ``preview`` command with a browser, and with an output encoding other than UTF-8."""

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.command_runner import CommandResult, CommandRunner

Preview = Callable[..., CommandResult]


@pytest.fixture
def command(templates: Path) -> Preview:
    """Run the CLI with templates and without a database."""
    return CommandRunner(OUTBOX_MAIL_TEMPLATES=str(templates))


def test_unencodable_characters_are_escaped(command: Preview) -> None:
    shown = command(
        "preview", "HELLO", "--parameters", "-", "--text", stdin='{"name": "Ayşe"}', PYTHONIOENCODING="ascii"
    )

    assert shown.out == "Ay\\u015fe, 1.5\n"


def test_preview_opens_a_browser_on_a_file_with_the_html(command: Preview, tmp_path: Path) -> None:
    browser = tmp_path / "browser"
    browser.write_text(f'#!/bin/sh\necho "$1" > {tmp_path}/opened\n')
    browser.chmod(0o755)

    shown = command("preview", "HELLO", "--parameters", "-", "--open", stdin='{"name": "A<b"}', BROWSER=f"{browser} %s")

    file = Path(shown.out.strip())
    assert file.read_text() == "<p>A&lt;b, 1.5</p>"
    assert (tmp_path / "opened").read_text().strip() == file.as_uri()
    file.unlink()


def test_preview_lists_and_displays_inline_images(command: Preview, templates: Path, tmp_path: Path) -> None:
    (templates / "PLAIN/logo.png").write_bytes(b"not really a picture")
    (templates / "PLAIN/body.html").write_text("<img src='logo.png' alt='Logo'>")
    browser = tmp_path / "browser"
    browser.write_text("#!/bin/sh\n")
    browser.chmod(0o755)

    [image] = command("preview", "PLAIN", "--json").json["images"]
    opened = Path(command("preview", "PLAIN", "--open", BROWSER=f"{browser} %s").out.strip())

    assert image["filename"] == "logo.png"
    assert image["content_type"] == "image/png"
    assert image["bytes"] == 20
    assert command("preview", "PLAIN", "--html").out == f"<img src='cid:{image['content_id']}' alt='Logo'>\n"
    assert opened.read_text() == "<img src='data:image/png;base64,bm90IHJlYWxseSBhIHBpY3R1cmU=' alt='Logo'>"
    opened.unlink()
