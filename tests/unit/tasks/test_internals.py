"""The Celery and kombu internals that ``tasks`` uses exist and are confined to the modules that list them."""

import ast
import re
from functools import reduce
from importlib import import_module
from pathlib import Path

import pytest

TASKS = Path(__file__).parents[3] / "tasks"
MODULES = ("celery_compat.py", "_consumer.py", "_redis_qos.py")
DOCSTRINGS = [ast.get_docstring(ast.parse((TASKS / name).read_text())) for name in MODULES]
PARTS = re.findall(r"``([\w.]+:[\w.]+)``", "\n".join(DOCSTRINGS))
DOCUMENTED = {"celery.exceptions", "celery", "celery.beat", "celery.schedules", "kombu", "kombu.exceptions"}


@pytest.mark.parametrize("part", PARTS)
def test_celery_internal_still_exists(part: str) -> None:
    module, _, names = part.partition(":")

    assert reduce(getattr, names.split("."), import_module(module))


def test_celery_internals_are_confined_to_the_modules_that_list_them() -> None:
    found = {
        f"{path.name}: {node.module}"
        for path in TASKS.glob("*.py")
        if path.name not in MODULES
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.ImportFrom) and re.match(r"celery|kombu|billiard", node.module or "")
        if not node.level and node.module not in DOCUMENTED
    }

    # This module must work without the service extra, which celery_compat needs. The name is one of PARTS.
    assert found == {"host_setup.py: celery.utils.nodenames"}
