"""Sphinx configuration for ``make docs``. The pages are plain Markdown, so they also read well in the repository."""

import sys
import tomllib
from pathlib import Path

from sphinx.application import Sphinx
from sphinx.util import docname_join, logging
from sphinx.util.matching import patfilter

_DOCS = Path(__file__).parent
_SECTIONS = {
    "Email": [
        "tutorial/first-outbox",
        "how-to/write-a-template",
        "how-to/send-email",
        "how-to/deploy",
        "how-to/check-delivery-status",
    ],
    "Events": [
        "tutorial/first-event",
        "how-to/emit-events",
        "how-to/send-events",
        "how-to/keep-an-erp-in-step",
    ],
    "Syncing": [
        "how-to/join-an-existing-erp",
        "how-to/adapt-a-sync",
        "how-to/sync-in-batches",
        "how-to/receive-an-erps-changes",
        "how-to/sync-for-many-tenants",
        "how-to/operate-a-sync",
    ],
    "More guides": ["how-to/install", "how-to/*"],
    "Concepts": ["explanation/*"],
    "Operations": ["operations/*"],
    "Reference": ["reference/python", "reference/settings", "reference/cli", "reference/*"],
    "Providers": ["reference/providers/*"],
    "Internals": ["architecture/overview", "architecture/*"],
    "Project": ["/*"],
}
"""The sidebar. Each page is listed under the first pattern that matches it."""

sys.path.insert(0, str(_DOCS))

project = "outbox-mail"
release = tomllib.loads((_DOCS.parent / "pyproject.toml").read_text())["project"]["version"]
# The source folder is the repository root, because pages link to the README and the changelog.
include_patterns = ["*.md", "docs/**"]
exclude_patterns = [".*"]
root_doc = "docs/README"
extensions = ["myst_parser", "sphinxcontrib.mermaid", "api_objects"]
nitpicky = True
highlight_language = "none"
# Smart punctuation would turn the two hyphens of an option into a dash.
smartquotes = False
# Some snippets are abridged, which the lexers report as a syntax error.
suppress_warnings = ["misc.highlighting_failure"]
myst_heading_anchors = 4
myst_fence_as_directive = ["mermaid"]
html_theme = "furo"
html_title = f"{project} {release}"
html_static_path = ["static"]
html_css_files = ["site.css"]
html_show_copyright = False


def _add_navigation(app: Sphinx, name: str, source: list[str]) -> None:
    """Append the sidebar's contents to the index page, which keeps Sphinx directives out of the Markdown files."""
    if name != root_doc:
        return
    unlisted = sorted(app.env.found_docs - {root_doc})
    for caption, patterns in _SECTIONS.items():
        pages = []
        for pattern in patterns:
            matches = patfilter(unlisted, docname_join(root_doc, pattern))
            if not matches:
                logging.getLogger(__name__).warning("The sidebar pattern %s matches no page", pattern)
            pages += matches
            unlisted = [page for page in unlisted if page not in pages]
        entries = [f"/{page}" for page in pages]
        source[0] += "\n".join(["", "```{toctree}", ":hidden:", f":caption: {caption}", "", *entries, "```", ""])


def _write_index(app: Sphinx, error: Exception | None) -> None:
    """Redirect ``index.html`` to the first page."""
    if error is None and app.builder.name == "html":
        (app.outdir / "index.html").write_text(f'<meta http-equiv="refresh" content="0; url={root_doc}.html">')


def setup(app: Sphinx) -> None:
    """Register the build hooks."""
    app.connect("source-read", _add_navigation)
    app.connect("build-finished", _write_index)
