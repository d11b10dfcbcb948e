"""The manual describes the current release. Earlier ones belong in the upgrade guide and the changelog."""

import re
from pathlib import Path

from tests.support.releases import RELEASES

VERSIONS = "|".join(map(re.escape, RELEASES))
MENTION = re.compile(rf"(?<![\d.])(?:{VERSIONS})(?!\.?\d)|\b(?:earlier|older)\s+releases?\b", re.IGNORECASE)


def test_only_the_upgrade_guide_mentions_earlier_releases(root: Path) -> None:
    pages = [root / "README.md", *sorted(root.glob("docs/**/*.md"))]

    mentioning = [page.relative_to(root).as_posix() for page in pages if MENTION.search(page.read_text())]

    assert mentioning == ["docs/how-to/upgrade.md"]
