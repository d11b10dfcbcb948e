"""Every test belongs to one tier, and test modules never import each other."""

from __future__ import annotations

import ast
import re
import tomllib
from pathlib import Path

import pytest


def find_imported_tests(source: str) -> list[str]:
    """Return the dotted names that ``source`` imports from ``test_*`` modules."""
    names = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            names += [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            names += [f"{node.module or ''}.{alias.name}" for alias in node.names]
    return [name for name in names if any(part.startswith("test_") for part in name.split("."))]


def test_each_test_file_is_in_exactly_one_tier(root: Path) -> None:
    first_tier = tomllib.loads((root / "pyproject.toml").read_text())["tool"]["pytest"]["ini_options"]["testpaths"]
    [names] = re.findall(r"^SECOND_TIER := \$\(addprefix tests/,(.+)\)$", (root / "Makefile").read_text(), re.MULTILINE)
    second_tier = [f"tests/{name}" for name in names.split()]

    folders_with_tests = {"/".join(file.relative_to(root).parts[:2]) for file in (root / "tests").rglob("test_*.py")}

    assert sorted(first_tier + second_tier) == sorted(folders_with_tests)


def test_nothing_imports_a_test_module(root: Path) -> None:
    sources = {file.relative_to(root): file.read_text(encoding="utf-8") for file in (root / "tests").rglob("*.py")}

    offenders = [f"{file}: {name}" for file, source in sources.items() for name in find_imported_tests(source)]

    assert Path(__file__).relative_to(root) in sources
    assert offenders == [], "move the shared code to a module in tests/support"


@pytest.mark.parametrize(
    ("source", "is_detected"),
    [
        ("import tests.unit.test_settings", True),
        ("from tests.unit.test_settings import load", True),
        ("from tests.unit import test_settings", True),
        ("from . import test_settings as settings", True),
        ("def test_it():\n    from .test_settings import load", True),
        ("from tests.support.emails import insert_email", False),
        ("from starlette.testclient import TestClient", False),
    ],
)
def test_check_detects_imports_of_test_modules(source: str, is_detected: bool) -> None:
    assert bool(find_imported_tests(source)) is is_detected
