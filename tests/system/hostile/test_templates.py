"""No template can hang a worker, fill its memory, or reach anything but its parameters."""

import json
import subprocess
import sys
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import pytest

from outbox_mail.errors import ErrorClass, TemplateError
from outbox_mail.mail.templates import RenderLimits, Templates
from tests.system.hostile import templates as hostile

pytestmark = pytest.mark.bounds(cpu_seconds=3, memory_mb=100)

Write = Callable[[Mapping[str, str]], Templates]


@pytest.fixture(scope="module")
def outcomes(tmp_path_factory: pytest.TempPathFactory) -> dict[str, dict[str, Any]]:
    """The outcome of each hostile template, rendered in a subprocess."""
    folder = tmp_path_factory.mktemp("hostile")
    done = subprocess.run(
        [sys.executable, str(hostile.__file__), str(folder)], capture_output=True, text=True, timeout=280, check=False
    )
    found = {outcome["name"]: outcome for outcome in map(json.loads, done.stdout.splitlines())}
    assert done.returncode == 0, f"it died after {list(found)[-1:]}: {done.stderr[-2000:]}"
    return found


@pytest.mark.parametrize("name", [*hostile.ENDLESS, *hostile.HUGE])
def test_unbounded_template_fails_permanently_within_limits(outcomes: dict[str, dict[str, Any]], name: str) -> None:
    outcome = outcomes[name]
    assert outcome["code"] in {"template_limit", "template_error", "template_forbidden"}, outcome
    assert outcome["class"] == ErrorClass.PERMANENT
    assert outcome["cpu_seconds"] < 10, outcome
    assert outcome["peak_bytes"] < 500_000_000, outcome


@pytest.mark.parametrize("name", hostile.COSTLY)
def test_expensive_template_stays_within_limits(outcomes: dict[str, dict[str, Any]], name: str) -> None:
    outcome = outcomes[name]
    assert outcome["code"] in {"rendered", "template_limit", "template_error"}, outcome
    assert outcome["cpu_seconds"] < 10, outcome
    assert outcome["peak_bytes"] < 500_000_000, outcome


@pytest.mark.parametrize("name", hostile.FORBIDDEN)
def test_sandbox_escape_is_blocked(outcomes: dict[str, dict[str, Any]], name: str) -> None:
    outcome = outcomes[name]
    assert outcome["code"] in {"template_forbidden", "template_error", "parameter_missing"}, outcome
    assert outcome["class"] == ErrorClass.PERMANENT


def test_large_legitimate_email_is_rendered(write: Write) -> None:
    templates = write(
        {
            "T/subject.txt": "{{ rows|length }} rows",
            "T/body.html": "<table>{% for row in rows %}<tr class=\"{{ loop.cycle('a', 'b') }}\">"
            "{% for cell in row.cells %}<td>{{ cell|upper }}</td>{% endfor %}"
            "<td>{{ '%.2f'|format(row.price) }}</td></tr>{% endfor %}</table>"
            "{{ rows|sum(attribute='price')|round(2) }}",
        }
    )
    rows = [{"cells": [f"cell {r} {c}" for c in range(6)], "price": r * 1.5} for r in range(2000)]
    content = templates.render("T", {"rows": rows})
    assert content.subject == "2000 rows"
    assert content.html is not None
    assert content.html.count("<td>") == 14_000
    assert content.html.endswith("</table>2998500.0")


def test_each_render_has_a_budget_of_its_own(write: Write, folder: Path) -> None:
    write({"T/subject.txt": "s", "T/body.txt": "{% for i in range(100) %}{{ i }}{% endfor %}"})
    templates = Templates([folder], limits=RenderLimits(work=5000))
    for _ in range(100):
        assert templates.render("T", {}).text == "".join(map(str, range(100)))


def test_render_budget_counts_only_cpu_time(write: Write, folder: Path) -> None:
    write({"T/subject.txt": "s", "T/body.txt": "{% for i in range(1000) %}{{ nap() if i == 500 }}{% endfor %}"})
    templates = Templates([folder], limits=RenderLimits(cpu_seconds=0.15))

    def nap() -> str:
        time.sleep(0.4)
        return "awake"

    # JSON cannot hold a function; this one simulates a process that is suspended during rendering.
    templates._environment._functions = (*templates._environment._functions, nap)
    assert templates.render("T", {"nap": nap}).text == "awake"


def test_huge_parameters_end_as_a_permanent_error(write: Write) -> None:
    templates = write(
        {"T/subject.txt": "s", "T/body.txt": "{{ value }}", "U/subject.txt": "{{ value }}", "U/body.txt": "x"}
    )
    for name in ("T", "U"):
        for value in ("x" * 2_000_000, [["x" * 1000] * 1000] * 100):
            with pytest.raises(TemplateError) as caught:
                templates.render(name, {"value": value})
            assert caught.value.code == "template_limit"
