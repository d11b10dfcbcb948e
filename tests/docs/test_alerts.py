"""The alert rules and the dashboard use only metrics and labels that exist."""

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import promql_parser
import pytest
import yaml

from outbox_mail.telemetry.gauges import EVENT_GAUGES, GAUGES, MAIL_GAUGES
from outbox_mail.telemetry.metric_definitions import METRICS, MetricType, get_channel_metric_name

OPERATIONS = Path(__file__).parents[2] / "docs/operations"
RULES: list[dict[str, Any]] = [
    rule for group in yaml.safe_load((OPERATIONS / "alerts.yml").read_text())["groups"] for rule in group["rules"]
]
DASHBOARD: dict[str, Any] = json.loads((OPERATIONS / "grafana.json").read_text())
COUNTED = METRICS + tuple(metric.for_channel("events") for metric in METRICS)
LABELS = {
    # Prometheus records this for every target.
    "up": set(),
    "ALERTS": {"alertname"},
    **{get_channel_metric_name(gauge.name, "events"): set(gauge.labels) for gauge in GAUGES},
    **{gauge.name: set(gauge.labels) for gauge in GAUGES + MAIL_GAUGES + EVENT_GAUGES},
    **{metric.name: set(metric.labels) for metric in COUNTED if metric.kind is MetricType.COUNTER},
    **{
        f"{metric.name}{suffix}": set(metric.labels) | ({"le"} if suffix == "_bucket" else set())
        for metric in COUNTED
        if metric.kind is MetricType.HISTOGRAM
        for suffix in ("_bucket", "_sum", "_count")
    },
}
TARGET_LABELS = {"job", "instance"}


def find_selectors(node: Any) -> Iterator[Any]:
    """Yield the vector selectors of an expression."""
    if isinstance(node, promql_parser.VectorSelector):
        yield node
        return
    for name in ("expr", "lhs", "rhs", "vector_selector", "vs"):
        if (child := getattr(node, name, None)) is not None:
            yield from find_selectors(child)
    for child in getattr(node, "args", None) or ():
        yield from find_selectors(child)


def check_expression(expression: str) -> set[str]:
    """Check that the expression's metrics and labels exist, and return the labels that it groups by."""
    found = list(find_selectors(promql_parser.parse(expression)))
    assert len(found) == len(re.findall(r"outbox_(?:mail|events)_\w+|\bup\b|\bALERTS\b", expression))
    known = set(re.findall(r'"(\w+)", "[^"]*", "\w*", "\w*"\)', expression))  # Added by label_replace().
    for selector in found:
        assert selector.name in LABELS
        assert {matcher.name for matcher in selector.matchers.matchers} <= LABELS[selector.name] | TARGET_LABELS
        known |= LABELS[selector.name]
    grouped = {name for names in re.findall(r"by \(([^)]*)\)", expression) for name in re.split(r",\s*", names)}
    assert grouped <= known | TARGET_LABELS
    return grouped


@pytest.fixture(params=RULES, ids=lambda rule: rule["alert"])
def rule(request: pytest.FixtureRequest) -> dict[str, Any]:
    """Return each alert rule in turn."""
    found: dict[str, Any] = request.param
    return found


def test_each_rule_uses_existing_metrics_and_links_its_runbook(rule: dict[str, Any]) -> None:
    shown = set(re.findall(r"\$labels\.(\w+)", str(rule["annotations"])))
    assert shown <= check_expression(rule["expr"])
    assert rule["labels"]["service"] == "outbox-mail"
    assert rule["labels"]["severity"] in {"none", "warning", "critical"}
    assert set(rule["annotations"]) == {"channels", "summary", "action", "runbook_url"}
    assert rule["annotations"]["runbook_url"] == f"runbooks.md#{rule['alert'].lower()}"


def test_rule_names_are_unique() -> None:
    assert len({rule["alert"] for rule in RULES}) == len(RULES)


def list_panels() -> list[dict[str, Any]]:
    return [panel for panel in DASHBOARD["panels"] if panel["type"] != "row"]


@pytest.mark.parametrize("panel", list_panels(), ids=lambda panel: panel["title"])
def test_each_dashboard_panel_uses_existing_metrics(panel: dict[str, Any]) -> None:
    for target in panel["targets"]:
        expression = target["expr"].replace('job=~"$job"', 'job=~"x"').replace("$__rate_interval", "5m")
        shown = set(re.findall(r"{{\s*(\w+)\s*}}", target["legendFormat"]))
        assert shown <= check_expression(expression)
        assert target["refId"]
