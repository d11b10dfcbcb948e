"""Templates are built and compiled in many threads at once, so they must avoid functions that are not thread-safe."""

from __future__ import annotations

import ast
from unittest.mock import patch

from tests.integration.templates.conftest import Write

FILES = {"T/subject.txt": "Hi", "T/body.txt": "{{ -2 | abs }} {{ 'ab' | length }} {{ 1_000.5 + 2.5e-1 }} {{ 0.1 }}"}


def test_building_a_library_parses_no_python_source(write: Write) -> None:
    """On Python 3.11.7, concurrent calls of ``ast.parse()`` can raise ``SystemError``."""
    with patch.object(ast, "parse", wraps=ast.parse) as parse:
        write(FILES)

    parse.assert_not_called()


def test_compiling_a_template_parses_no_python_source(write: Write) -> None:
    templates = write(FILES)

    with patch.object(ast, "parse", wraps=ast.parse) as parse:
        content = templates.render("T", {})

    parse.assert_not_called()
    assert content.text == "2 2 1000.75 0.1"
