"""Records scrapes on a simulated clock, and evaluates the shipped alert rules on them with promtool."""

import json
import re
import subprocess
from collections.abc import Iterable, Mapping
from itertools import groupby
from pathlib import Path
from typing import Any, Final

import yaml
from prometheus_client import Metric

RULES_FILE: Final = Path(__file__).parents[3] / "docs/operations/alerts.yml"
RULES: Final = {
    rule["alert"]: rule for group in yaml.safe_load(RULES_FILE.read_text())["groups"] for rule in group["rules"]
}
_USED_METRICS: Final = {name for rule in RULES.values() for name in re.findall(r"outbox_\w+", rule["expr"])}
_TARGET: Final = {"job": "outbox-mail", "instance": "relay:9101"}


def get_alert_name(alert: str) -> str:
    """Return the rule's name for an alert as the table writes it, such as ``ProviderHeld{provider="smtp"}``."""
    return "OutboxMail" + alert.partition("{")[0]


class Prometheus:
    """One scrape for each simulated minute, and the alerts that are expected along the way."""

    def __init__(self) -> None:
        self._scrapes: list[Mapping[str, float]] = []
        self._questions: list[dict[str, Any]] = []

    def record(self, metrics: Iterable[Metric], minutes: int) -> None:
        """Add a scrape that stays the same for ``minutes``."""
        samples = (sample for metric in metrics for sample in metric.samples if sample.name in _USED_METRICS)
        scrape = {_format_series(sample.name, sample.labels | _TARGET): sample.value for sample in samples}
        self._scrapes += [scrape] * minutes

    def expect_firing(self, alerts: Iterable[str], when: str) -> None:
        """Expect these alerts in the latest minute, with any labels that they name, and no others."""
        expected = []
        for alert in alerts:
            name, labels = get_alert_name(alert), alert.partition("{")[2]
            expected.append(name)
            if labels:
                self._ask(f'ALERTS{{alertstate="firing",alertname="{name}",{labels}', [name], when)
        self._ask('ALERTS{alertstate="firing"}', expected, when)

    def expect_silence(self, minutes: int, when: str, *, severity: str = ".*") -> None:
        """Expect that no alert of this severity has fired at any time in the latest ``minutes``."""
        firing = f'ALERTS{{alertstate="firing",severity=~"{severity}"}}'
        self._ask(f"max_over_time({firing}[{60 * minutes - 1}s])", [], when)

    def evaluate(self, folder: Path) -> str:
        """Run the rules. Return promtool's description of the expectations that failed, or an empty string."""
        names = sorted({name for scrape in self._scrapes for name in scrape})
        series = [{"series": name, "values": self._format_values(name)} for name in names]
        test = {"interval": "1m", "input_series": series, "promql_expr_test": self._questions}
        file = folder / "alert_test.json"
        file.write_text(json.dumps({"rule_files": [str(RULES_FILE)], "evaluation_interval": "1m", "tests": [test]}))
        done = subprocess.run(
            ["promtool", "test", "rules", file], check=False, capture_output=True, text=True, timeout=600
        )
        return f"promtool exited with {done.returncode}: {done.stdout}{done.stderr}" if done.returncode else ""

    def _ask(self, selector: str, names: Iterable[str], when: str) -> None:
        self._questions.append(
            {
                # On failure, promtool prints only the expression.
                "expr": f"group by (alertname) ({selector}) # {when}",
                "eval_time": f"{len(self._scrapes) - 1}m",
                "exp_samples": [{"labels": f'{{alertname="{name}"}}', "value": 1} for name in sorted(set(names))],
            }
        )

    def _format_values(self, name: str) -> str:
        values = []
        for value, scrapes in groupby(scrape.get(name) for scrape in self._scrapes):
            minutes = len(list(scrapes))
            # Prometheus marks a series as stale in the first scrape that lacks it.
            values += ["stale", *["_"] * (minutes - 1)] if value is None else [f"{value:f}"] * minutes
        return " ".join(values)


def _format_series(name: str, labels: Mapping[str, str]) -> str:
    pairs = ",".join(f"{label}={json.dumps(value)}" for label, value in sorted(labels.items()) if value)
    return f"{name}{{{pairs}}}"
