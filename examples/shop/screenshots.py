"""Generates the template screenshots for the documentation: ``python -m examples.shop.screenshots``.

Each email is written to an HTML file and captured with headless Chromium. ``--html FOLDER`` writes only the HTML files
and needs no browser.
"""

import argparse
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from outbox_mail.mail.templates import Templates
from outbox_mail.operations.preview import build_sample_preview

TEMPLATES: Final = Path(__file__).parent / "templates"
PICTURES: Final = Path(__file__).parents[2] / "docs/images/templates"
BROWSERS: Final = ("chromium", "chromium-browser", "google-chrome")
FLAGS: Final = (
    "--headless",
    "--no-sandbox",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--hide-scrollbars",
)
_TIMEOUT_SECONDS: Final = 60


class Screenshot(NamedTuple):
    """The template, locale and viewport of a screenshot. Sizes are in CSS pixels."""

    name: str
    template: str
    locale: str
    width: int
    height: int
    sample: str = "default"


PICTURES_MADE: Final = (
    Screenshot("order-confirmed-en", "ORDER_CONFIRMED", "en", 760, 490),
    Screenshot("order-confirmed-tr", "ORDER_CONFIRMED", "tr", 760, 490, "turkish"),
    Screenshot("order-confirmed-tr-phone", "ORDER_CONFIRMED", "tr", 390, 540, "turkish"),
    Screenshot("order-confirmed-long-phone", "ORDER_CONFIRMED", "en", 390, 720, "long"),
    Screenshot("order-shipped-en", "ORDER_SHIPPED", "en", 760, 390),
    Screenshot("order-shipped-en-phone", "ORDER_SHIPPED", "en", 390, 430),
    Screenshot("password-reset-code-en-phone", "PASSWORD_RESET_CODE", "en", 390, 560),
    Screenshot("monthly-report-en", "MONTHLY_REPORT", "en", 760, 410),
)


def render_pages() -> Iterator[tuple[Screenshot, str]]:
    """Yield each screenshot's definition with its rendered HTML."""
    templates = Templates([TEMPLATES])
    for picture in PICTURES_MADE:
        preview = build_sample_preview(templates, picture.template, picture.sample, locale=picture.locale)
        yield picture, preview.render(templates).html or ""


def write(folder: Path) -> list[tuple[Screenshot, Path]]:
    """Write the pages to capture. Each uses an iframe, because Chromium has a minimum window width."""
    folder.mkdir(parents=True, exist_ok=True)
    written = []
    for picture, html in render_pages():
        mail = folder / f"{picture.name}.mail.html"
        mail.write_text(html, encoding="utf-8")
        frame = folder / f"{picture.name}.html"
        frame.write_text(
            '<!doctype html><body style="margin:0">'
            f'<iframe src="{mail.name}" width="{picture.width}" height="{picture.height}" style="border:0"></iframe>',
            encoding="utf-8",
        )
        written.append((picture, frame))
    return written


def capture(browser: str, picture: Screenshot, page: Path, profile: Path) -> Path:
    """Capture a screenshot and return its path."""
    path = PICTURES / f"{picture.name}.png"
    subprocess.run(  # noqa: S603 - runs the installed browser on generated files
        [
            browser,
            *FLAGS,
            f"--user-data-dir={profile}",
            f"--window-size={picture.width},{picture.height}",
            f"--screenshot={path}",
            page.as_uri(),
        ],
        check=True,
        timeout=_TIMEOUT_SECONDS,
        capture_output=True,
    )
    return path


def main() -> int:
    """Generate all screenshots, or only their HTML files."""
    parser = argparse.ArgumentParser(prog="examples.shop.screenshots", description=__doc__)
    parser.add_argument("--html", type=Path, metavar="FOLDER", help="only write the HTML files, to FOLDER")
    folder: Path | None = parser.parse_args().html
    if folder is not None:
        write(folder)
        return 0
    browser = next(filter(None, map(shutil.which, BROWSERS)), None)
    if browser is None:
        sys.stderr.write(f"none of {', '.join(BROWSERS)} is installed. Install one, or use --html FOLDER\n")
        return 1
    PICTURES.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as path:
        for picture, page in write(Path(path) / "pages"):
            print(capture(browser, picture, page, Path(path) / "profile"))
    return 0


if __name__ == "__main__":
    sys.exit(main())
