"""Sphinx configuration for ``make docs``. The pages are plain Markdown, so they also read well in the repository."""

from __future__ import annotations

import tomllib
from pathlib import Path

from sphinx.application import Sphinx

_DOCS = Path(__file__).parent
_SECTIONS = {
    "Tutorials": ["tutorial/first-outbox", "tutorial/*"],
    "How-to guides": ["how-to/install", "how-to/*"],
    "Concepts": ["explanation/*"],
    "Operations": ["operations/*"],
    "Reference": ["reference/*"],
    "Providers": ["reference/providers/*"],
    "Internals": ["architecture/*"],
    "Project": ["/*"],
}

project = "outbox-mail"
release = tomllib.loads((_DOCS.parent / "pyproject.toml").read_text())["project"]["version"]
# The source folder is the repository root, because pages link to the README and the changelog.
include_patterns = ["*.md", "docs/**"]
exclude_patterns = [".*"]
root_doc = "docs/README"
extensions = ["myst_parser", "sphinxcontrib.mermaid"]
nitpicky = True
highlight_language = "none"
# Smart punctuation would turn the two hyphens of an option into a dash.
smartquotes = False
# Some snippets are abridged, which the lexers report as a syntax error.
suppress_warnings = ["misc.highlighting_failure"]
myst_heading_anchors = 4
myst_fence_as_directive = ["mermaid"]
html_theme = "furo"
html_show_copyright = False


def _add_navigation(_app: Sphinx, name: str, source: list[str]) -> None:
    """Append the sidebar's contents to the index page, which keeps Sphinx directives out of the Markdown files."""
    if name == root_doc:
        for caption, patterns in _SECTIONS.items():
            lines = ["", "```{toctree}", ":hidden:", ":glob:", f":caption: {caption}", "", *patterns, "```", ""]
            source[0] += "\n".join(lines)


def _write_index(app: Sphinx, error: Exception | None) -> None:
    """Redirect ``index.html`` to the first page."""
    if error is None and app.builder.name == "html":
        (app.outdir / "index.html").write_text(f'<meta http-equiv="refresh" content="0; url={root_doc}.html">')


def setup(app: Sphinx) -> None:
    """Register the build hooks."""
    app.connect("source-read", _add_navigation)
    app.connect("build-finished", _write_index)
