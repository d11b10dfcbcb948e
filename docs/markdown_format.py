"""Format tables and prose for the generated reference."""

import inspect
from collections.abc import Iterable


def render_table(headings: Iterable[str], rows: Iterable[Iterable[str]]) -> str:
    """Render a Markdown table."""
    headings = list(headings)
    lines = [headings, ["---"] * len(headings), *([cell.replace("|", "\\|") for cell in row] for row in rows)]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def render_prose(text: str | None) -> str:
    """Convert a docstring to Markdown, with one line per paragraph."""
    paragraphs = inspect.cleandoc(text or "").split("\n\n")
    return "\n\n".join(" ".join(paragraph.split()).replace("``", "`") for paragraph in paragraphs)


def format_names(names: Iterable[str]) -> str:
    """Return the names as comma-separated code spans."""
    return ", ".join(f"`{name}`" for name in names)


def join_names(names: list[str]) -> str:
    """Return the names as a list in prose."""
    return " and ".join(filter(None, (format_names(names[:-1]), format_names(names[-1:]))))
