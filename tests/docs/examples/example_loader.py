"""Loads each example's tests into this pytest session, so that they share one interpreter and PostgreSQL server."""

import runpy
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest


def get_example_folder(test_file: str | Path) -> Path:
    """Return the example folder for a test file, such as ``examples/with_flask`` for ``test_with_flask.py``."""
    return Path(__file__).parents[3] / "examples" / Path(test_file).stem.removeprefix("test_")


def load_example_tests(example: Path) -> dict[str, Any]:
    """Return the example's tests and fixtures by name."""
    (file,) = example.glob("test_*.py")
    with isolate_example(example):
        return {name: value for name, value in runpy.run_path(str(file)).items() if not name.startswith("_")}


@contextmanager
def isolate_example(example: Path) -> Iterator[None]:
    """Enter the example's folder and isolate its imports, because examples share module names such as ``shop``."""
    own = {file.stem for file in example.glob("*.py")}
    others = {name: sys.modules.pop(name) for name in own & sys.modules.keys()}
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(example)
        patch.syspath_prepend(example)
        yield
    for name in own:
        sys.modules.pop(name, None)
    sys.modules.update(others)
