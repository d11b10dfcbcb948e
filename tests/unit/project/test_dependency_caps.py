"""A dependency that the source subclasses, or whose private names it imports, has an upper bound."""

import ast
import sys
import tomllib
from collections.abc import Iterator
from importlib.metadata import packages_distributions
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).parents[3]
CONFIGURATION = tomllib.loads((ROOT / "pyproject.toml").read_text())
SHIPPED = [ROOT / name for name in CONFIGURATION["tool"]["hatch"]["build"]["targets"]["sdist"]["only-include"]]
NOT_DEPENDENCIES = {*sys.stdlib_module_names, "_typeshed", *(path.stem for path in SHIPPED)}
# No extra requires these, so pyproject.toml cannot limit them. An application installs aiohttp for an HTTP attachment
# store, and chooses between psycopg2 and psycopg2-binary.
INSTALLED_BY_THE_APPLICATION = {"aiohttp", "psycopg2"}


def list_runtime_requirements() -> list[Requirement]:
    project = CONFIGURATION["project"]
    extras = [lines for name, lines in project["optional-dependencies"].items() if name not in {"dev", "docs"}]
    return [Requirement(line) for lines in (project["dependencies"], *extras) for line in lines]


def iter_imports(node: ast.AST) -> Iterator[tuple[str, str]]:
    """Yield the name that an import statement binds, and the dotted path that it imports."""
    if isinstance(node, ast.Import):
        for alias in node.names:
            yield alias.asname or alias.name.partition(".")[0], alias.name
    elif isinstance(node, ast.ImportFrom) and not node.level:
        for alias in node.names:
            yield alias.asname or alias.name, f"{node.module}.{alias.name}"


def find_closely_used_packages(source: str) -> set[str]:
    """Return the third-party packages that the source subclasses or imports a private name from."""
    nodes = list(ast.walk(ast.parse(source)))
    imports = [each for node in nodes for each in iter_imports(node)]
    bases = [base for node in nodes if isinstance(node, ast.ClassDef) for base in node.bases]
    base_names = {ast.unparse(base).partition("[")[0].partition(".")[0] for base in bases}
    packages = set()
    for name, path in imports:
        is_private = any(part.startswith("_") and not part.endswith("__") for part in path.split("."))
        if is_private or name in base_names:
            packages.add(path.partition(".")[0])
    return packages - NOT_DEPENDENCIES


@pytest.mark.parametrize(
    ("source", "packages"),
    [
        ("import httpx2\nclass Session(httpx2.Client): ...", {"httpx2"}),
        ("import rich.table\nclass Grid(rich.table.Table): ...", {"rich"}),
        ("def build():\n from psycopg import Cursor as Base\n class Rows(Base[int]): ...", {"psycopg"}),
        ("from redis._parsers import Encoder", {"redis"}),
        ("from celery import _state", {"celery"}),
        ("import celery._state", {"celery"}),
        ("from httpx2 import Client, __version__\nclient = Client()", set()),
        ("from enum import Enum\nfrom outbox_mail import _names\nclass Kind(Enum): ...", set()),
    ],
)
def test_subclasses_and_private_imports_are_found(source: str, packages: set[str]) -> None:
    assert find_closely_used_packages(source) == packages


def test_closely_used_dependencies_are_capped() -> None:
    files = [file for path in SHIPPED for file in (path, *path.rglob("*.py")) if file.suffix == ".py"]
    users = {package: file for file in files for package in find_closely_used_packages(file.read_text())}
    requirements, distributions = list_runtime_requirements(), packages_distributions()

    uncapped = {}
    for package in users.keys() - INSTALLED_BY_THE_APPLICATION:
        names = set(map(canonicalize_name, distributions[package]))
        ranges = [each.specifier for each in requirements if canonicalize_name(each.name) in names]
        if not ranges or not all(any(bound.operator == "<" for bound in bounds) for bounds in ranges):
            uncapped[package] = str(users[package].relative_to(ROOT))

    assert users.keys() >= INSTALLED_BY_THE_APPLICATION
    assert uncapped == {}, "In pyproject.toml, limit each of these to less than its next major version"
