"""Check that documentation links resolve and that every page is reachable from the index."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PAGES = sorted([*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md")])
DEVELOPER_PAGES = [
    ROOT / "CONTRIBUTING.md",
    ROOT / "docs/README.md",
    *sorted((ROOT / "docs/architecture").glob("*.md")),
]
APPLICATION_FILES = {"tasks.py"}
"""Files that belong to the user's application."""
_LINK = re.compile(r"(?<!`)\[[^\]]*\]\(([^)\s]+)\)")
_CODE = re.compile(r"```.*?```", re.DOTALL)


def find_links(page: Path) -> list[tuple[str, str]]:
    """Return the path and anchor of each relative link."""
    found = _LINK.findall(_CODE.sub("", page.read_text()))
    return [
        (path, anchor)
        for path, _, anchor in (target.partition("#") for target in found)
        if not re.match(r"[a-z]+:", path)
    ]


def find_anchors(page: Path) -> set[str]:
    """Return the anchors that GitHub generates for the page's headings."""
    headings = re.findall(r"^#+ (.+)$", _CODE.sub("", page.read_text()), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_links_resolve(page: Path) -> None:
    for path, anchor in find_links(page):
        target = (page.parent / path).resolve() if path else page
        assert target.exists(), f"{path} does not exist"
        if anchor and target.suffix == ".md":
            assert anchor in find_anchors(target), f"{path or 'this page'} has no heading for #{anchor}"


def test_each_page_is_reached_from_the_index() -> None:
    index = ROOT / "docs/README.md"
    reached, ahead = set(), [index]
    while ahead:
        page = ahead.pop()
        if page in reached or page.suffix != ".md":
            continue
        reached.add(page)
        ahead += [
            (page.parent / path).resolve() for path, _ in find_links(page) if path and (page.parent / path).exists()
        ]

    assert {page for page in PAGES if page.is_relative_to(ROOT / "docs")} - reached == set()


@pytest.fixture(scope="module")
def paths() -> str:
    """List every source file and folder, one per line."""
    folders = ("outbox_mail", "relay", "tasks", "migrations", "tests", "examples", "benchmarks", "docs", "requirements")
    found = [path for folder in folders for path in (ROOT / folder, *(ROOT / folder).rglob("*"))]
    return "".join(f"/{path.relative_to(ROOT)}{'/' * path.is_dir()}\n" for path in (*found, *ROOT.glob("*.py")))


@pytest.mark.parametrize("page", DEVELOPER_PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_referenced_source_paths_exist(page: Path, paths: str) -> None:
    """Pages may leave out the beginning of a path."""
    named = re.findall(r"(?<=[`>])((?:\w+/)*(?:\w+/|\w+\.py))(?=[`<\"])", page.read_text())

    assert [
        path for path in named if f"/{path}\n" not in paths and path not in APPLICATION_FILES and "NAME" not in path
    ] == []
