"""``outbox-mail templates check`` stays within its resource limits."""

from pathlib import Path
from typing import Any

import pytest

from tests.support.command_runner import CommandRunner
from tests.support.sample_templates import GOOD


@pytest.mark.bounds(cpu_seconds=8, memory_mb=400)
def test_hostile_templates_end_as_findings(write: Any, tmp_path: Path) -> None:
    write("LOOP", GOOD | {"body.html": "{% for i in range(10**9) %}{{ name }}{% endfor %}"})
    write("REACH", GOOD | {"body.html": "{{ name.__class__.__mro__ }}"})
    write("SELF", GOOD | {"body.html": "{% include 'SELF/body.html' %}{{ name }}"})
    write("STEER", GOOD | {"body.html": "<a href='\x1b]0;x\x07'>x</a>{{ name }}"})

    ran = CommandRunner(OUTBOX_MAIL_TEMPLATES=str(tmp_path))("templates", "check")

    assert ran.code == 1
    assert "\x1b" not in ran.out
    assert {"[template_limit]", "[template_forbidden]"} <= {word for word in ran.out.split() if word[0] == "["}
