"""A pytest plug-in whose ``--strict-skips`` option turns unexpected skips into failures.

CI uses it so that a missing server cannot silently disable tests.
"""

import os
from collections.abc import Generator

import pytest

# The beginnings of skip reasons that do not indicate a failed installation.
_EXPECTED_REASONS = (
    # Tests that depend on the user, privileges or signal handling of the process.
    "only root ",
    "no Python is accessible to user ",
    "needs root, iproute2 and permission to create network namespaces",
    "nohup has SIGHUP ignored",
)
# The PostgreSQL wheel has no JIT. CI repeats these tests on the system's server, where they must run.
_EXPECTED_WITH_WHEEL = () if os.environ.get("OUTBOX_MAIL_POSTGRES_BIN") else ("needs a PostgreSQL with JIT",)

Report = pytest.TestReport | pytest.CollectReport


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--strict-skips", action="store_true", help="fail on any skip that tests/support/skips.py does not list"
    )


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, Report, Report]:
    return _fail_unexpected_skip((yield), item.config)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, Report, Report]:
    return _fail_unexpected_skip((yield), collector.config)


def _fail_unexpected_skip(report: Report, config: pytest.Config) -> Report:
    if report.skipped and not hasattr(report, "wasxfail") and config.getoption("strict_skips"):
        reason = report.longrepr[2].removeprefix("Skipped: ")
        if not reason.startswith(_EXPECTED_REASONS + _EXPECTED_WITH_WHEEL):
            report.outcome = "failed"
            report.longrepr = (
                f"Unexpected skip: {reason}. Install what is missing, or list the reason in tests/support/skips.py."
            )
    return report
