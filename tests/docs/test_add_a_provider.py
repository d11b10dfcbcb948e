"""The plug-in guide's provider sends email and classifies errors."""

import re
from pathlib import Path
from typing import Any

import pytest

from tests.support.guide_provider import assert_sends_and_classifies_errors


@pytest.fixture(scope="module")
def pigeon(root: Path) -> dict[str, Any]:
    blocks = re.findall(r"```python\n(.*?)```", (root / "docs/how-to/add-a-provider.md").read_text(), re.DOTALL)
    names: dict[str, Any] = {}
    exec(compile(blocks[0], "add-a-provider.md", "exec"), names)
    # The conformance example needs a complete fake API, so only check its syntax.
    compile(blocks[1], "add-a-provider.md", "exec")
    return names


def test_example_provider_sends_and_classifies_errors(pigeon: dict[str, Any]) -> None:
    assert_sends_and_classifies_errors(pigeon["PigeonProvider"])
