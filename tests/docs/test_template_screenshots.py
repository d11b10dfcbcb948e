"""The template guide's screenshots exist, are small and can be regenerated."""

import re
import sys
from pathlib import Path

import pytest

from examples.shop import screenshots
from tests.support.commands import InProcessRunner


def test_guide_shows_every_screenshot(root: Path) -> None:
    page = root / "docs/how-to/write-a-template.md"
    shown = {(page.parent / path).resolve() for path in re.findall(r"\]\((\S+\.png)\)", page.read_text())}

    assert shown == {screenshots.PICTURES / f"{picture.name}.png" for picture in screenshots.PICTURES_MADE}
    assert all(path.read_bytes().startswith(b"\x89PNG") and path.stat().st_size < 150_000 for path in shown)


def test_screenshots_use_the_rendered_emails(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "argv", ["screenshots", "--html", str(tmp_path)])

    assert screenshots.main() == 0
    assert "Teşekkürler, Ayşe Yılmaz!" in (tmp_path / "order-confirmed-tr.mail.html").read_text()
    assert 'src="order-confirmed-tr.mail.html" width="760"' in (tmp_path / "order-confirmed-tr.html").read_text()


def test_missing_browser_is_reported(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setattr(sys, "argv", ["screenshots"])
    monkeypatch.setattr(screenshots, "BROWSERS", ("no-such-browser",))

    assert screenshots.main() == 1
    assert "no-such-browser" in capsys.readouterr().err


def test_example_templates_pass_the_strict_check(root: Path) -> None:
    ran = InProcessRunner(OUTBOX_MAIL_TEMPLATES=str(root / "examples/shop/templates"))("templates", "check", "--strict")

    assert ran.code == 0, ran.out
