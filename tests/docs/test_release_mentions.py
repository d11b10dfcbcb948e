"""The manual describes the current release. Earlier ones belong in the changelog."""

import re
from pathlib import Path

from tests.support.releases import RELEASES

# A benchmark names the release that it measured, which can be the previous one.
VERSIONS = "|".join(map(re.escape, list(RELEASES)[:-1]))
VERSION = re.compile(rf"(?<![\d.])(?:{VERSIONS})(?!\.?\d)")
EARLIER_RELEASE = re.compile(r"\b(?:earlier|older)\s+releases?\b", re.IGNORECASE)


def find_pages(root: Path, pattern: re.Pattern[str]) -> list[str]:
    pages = [root / "README.md", *sorted(root.glob("docs/**/*.md"))]
    return [page.relative_to(root).as_posix() for page in pages if pattern.search(page.read_text())]


def test_no_page_names_a_release_before_the_previous_one(root: Path) -> None:
    assert VERSION.search((root / "CHANGELOG.md").read_text())
    assert find_pages(root, VERSION) == []


def test_only_the_upgrade_guide_mentions_earlier_releases(root: Path) -> None:
    assert find_pages(root, EARLIER_RELEASE) == ["docs/how-to/upgrade.md"]
