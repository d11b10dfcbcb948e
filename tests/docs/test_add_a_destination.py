"""The plug-in guide's destination passes the conformance suite."""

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
_guide = {}
exec(compile(_TESTS, str(_PAGE), "exec"), _guide)


class TestLines(_guide["TestLines"]):
    """The guide's tests, without those that it skips because a file has no server and does not deduplicate."""

    test_silence_ends_with_the_deadline = None
    test_events_go_on_after_the_other_side_was_restarted = None
    test_a_refusal_has_the_class_of_its_reason = None
    test_a_repeat_within_its_promise_has_no_second_effect = None
