"""The plug-in guide's destination passes the conformance suite."""

from __future__ import annotations

import re
import sys
from pathlib import Path
from types import ModuleType

from tests.support.guides import read_section

_PAGE = Path(__file__).parents[2] / "docs/how-to/add-a-provider.md"
_DESTINATION, _TESTS = re.findall(
    r"```python\n(.*?)```", read_section("add-a-provider", "Add a destination"), re.DOTALL
)

module = sys.modules["shop_lines"] = ModuleType("shop_lines")
exec(compile(_DESTINATION, str(_PAGE), "exec"), module.__dict__)
exec(compile(_TESTS, str(_PAGE), "exec"))
