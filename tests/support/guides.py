"""Read sections of the how-to guides."""

from pathlib import Path

GUIDES = Path(__file__).parents[2] / "docs/how-to"


def read_section(page: str, heading: str) -> str:
    """Return the text under a second-level heading, including its subsections."""
    _, found, rest = (GUIDES / f"{page}.md").read_text().partition(f"\n## {heading}\n")
    assert found, f"{page}.md has no section {heading!r}"
    return rest.partition("\n## ")[0]
