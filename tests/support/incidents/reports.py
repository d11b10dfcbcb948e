"""Reads what ``status``, ``doctor`` and the console tell an operator, in a form that can be compared."""

import html
import re
from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

from starlette.testclient import TestClient

from tests.support.incidents.installation import Installation

_LEVELS: Final = ("ok", "warning", "problem")
_DURATION: Final = re.compile(r"[\d.]+ (?:s|min|h|days)\b")
_HEALTH_CARD: Final = re.compile(r'<div class="card health">(.*?)</ul>', re.DOTALL)
_TEST_SERVER_CHECKS: Final = frozenset({"commits"})
"""The checks that object to the tests' PostgreSQL server, whatever the incident."""


class Summary(NamedTuple):
    """A report's level, and its sentence without the durations, which change from one report to the next."""

    level: str
    sentence: str


class DoctorReport(NamedTuple):
    summary: Summary
    exit_code: int
    findings: str
    """The name and text of each warning and problem."""


class ConsoleReport(NamedTuple):
    summary: Summary
    health_card: str
    """The text at the top of the overview page, without the durations."""


def read_status(site: Installation) -> Summary:
    site.write_heartbeats()
    return _summarize(site.run("status", "--json").json["verdict"])


def read_doctor(site: Installation) -> DoctorReport:
    site.write_heartbeats()
    result = site.build_runner()("doctor", "--json")
    report = result.json
    checks = [each for each in report["checks"] if each["level"] != "ok" and each["name"] not in _TEST_SERVER_CHECKS]
    findings = "\n".join(f"{check['name']}: {check['found']}" for check in checks)
    return DoctorReport(Summary(_find_worst_level(checks), _hide_durations(report["sentence"])), result.code, findings)


def read_console(site: Installation, client: TestClient) -> ConsoleReport:
    """Read the overview. ``client`` must be for a new console, because a console caches what it has read."""
    site.write_heartbeats()
    page = client.get("/").raise_for_status().text
    card = html.unescape(re.sub(r"<[^>]+>", "", _HEALTH_CARD.search(page)[1]))
    verdict = client.get("/status.json").raise_for_status().json()["verdict"]
    return ConsoleReport(_summarize(verdict), _hide_durations(card))


def _summarize(verdict: Mapping[str, Any]) -> Summary:
    return Summary(_find_worst_level(verdict["parts"]), _hide_durations(verdict["sentence"]))


def _find_worst_level(checks: Iterable[Mapping[str, Any]]) -> str:
    return max((check["level"] for check in checks), key=_LEVELS.index, default="ok")


def _hide_durations(text: str) -> str:
    return _DURATION.sub("…", text)
