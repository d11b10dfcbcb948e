"""Makes the pictures of docs/how-to/write-a-template.md: ``python -m examples.shop.screenshots``.

Writes an HTML file for each and lets a headless Chromium take the picture; without one, ``--html FOLDER`` writes only
the files.
"""

from __future__ import annotations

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
_MOST_SECONDS: Final = 60


class Picture(NamedTuple):
    """One template as one reader sees it. Sizes in CSS pixels."""

    name: str
    template: str
    locale: str
    width: int
    height: int
    sample: str = "default"


PICTURES_MADE: Final = (
    Picture("order-confirmed-en", "ORDER_CONFIRMED", "en", 760, 490),
    Picture("order-confirmed-tr", "ORDER_CONFIRMED", "tr", 760, 490, "turkish"),
    Picture("order-confirmed-tr-phone", "ORDER_CONFIRMED", "tr", 390, 540, "turkish"),
    Picture("order-confirmed-long-phone", "ORDER_CONFIRMED", "en", 390, 720, "long"),
    Picture("order-shipped-en", "ORDER_SHIPPED", "en", 760, 390),
    Picture("order-shipped-en-phone", "ORDER_SHIPPED", "en", 390, 430),
    Picture("password-reset-code-en-phone", "PASSWORD_RESET_CODE", "en", 390, 560),
    Picture("monthly-report-en", "MONTHLY_REPORT", "en", 760, 410),
)


def pages() -> Iterator[tuple[Picture, str]]:
    """Each picture with the HTML that it is taken of: a frame of its width, as Chromium's window has a least one."""
    templates = Templates([TEMPLATES])
    for picture in PICTURES_MADE:
        wanted = build_sample_preview(templates, picture.template, picture.sample, locale=picture.locale)
        yield picture, wanted.rendered(templates).html or ""


def write(folder: Path) -> list[tuple[Picture, Path]]:
    """Write the files that the pictures are taken of."""
    folder.mkdir(parents=True, exist_ok=True)
    written = []
    for picture, html in pages():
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


def take(browser: str, picture: Picture, page: Path, profile: Path) -> Path:
    """Let the browser take the picture."""
    made = PICTURES / f"{picture.name}.png"
    subprocess.run(  # noqa: S603 - the browser that is installed, on files of our own
        [
            browser,
            *FLAGS,
            f"--user-data-dir={profile}",
            f"--window-size={picture.width},{picture.height}",
            f"--screenshot={made}",
            page.as_uri(),
        ],
        check=True,
        timeout=_MOST_SECONDS,
        capture_output=True,
    )
    return made


def main() -> int:
    """Make all pictures, or only their files."""
    parser = argparse.ArgumentParser(prog="examples.shop.screenshots", description=__doc__)
    parser.add_argument("--html", type=Path, metavar="FOLDER", help="write the HTML files there and stop")
    folder: Path | None = parser.parse_args().html
    if folder is not None:
        write(folder)
        return 0
    browser = next(filter(None, map(shutil.which, BROWSERS)), None)
    if browser is None:
        sys.stderr.write(f"none of {', '.join(BROWSERS)} is installed. Install one, or use --html FOLDER\n")
        return 1
    PICTURES.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as made:
        for picture, page in write(Path(made) / "pages"):
            print(take(browser, picture, page, Path(made) / "profile"))
    return 0


if __name__ == "__main__":
    sys.exit(main())
