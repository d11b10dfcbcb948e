#!/usr/bin/env python3
"""Fail if a package in the image has a known vulnerability that requirements/exceptions.toml does not exempt.

pip-audit queries PyPI. If PyPI is unavailable, this prints a warning and fails only for invalid or expired exceptions,
unless ``--strict`` is given. ``--report FILE`` checks existing ``pip-audit --format json`` output.
"""

import argparse
import json
import subprocess
import sys
import tomllib
from collections.abc import Iterator, Mapping
from datetime import UTC, date, datetime
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

ROOT = Path(__file__).parents[1]
LOCKED = [ROOT / "requirements/build.txt", ROOT / "requirements/image.txt"]
EXCEPTIONS = ROOT / "requirements/exceptions.toml"
TOOL = ROOT / ".state/audit"

Exceptions = Mapping[str, Mapping[str, Any]]


def validate_exceptions(exceptions: Exceptions, today: date) -> Iterator[str]:
    """Yield a message for each incomplete or expired exception, without network access."""
    for advisory, options in exceptions.items():
        until = options.get("until")
        if not str(options.get("reason", "")).strip() or type(until) is not date:
            yield f"{advisory}: the exception lacks a reason or an until date"
        elif until < today:
            yield f"{advisory}: the exception expired after {until}. Upgrade the package, or renew the exception"


def find_vulnerabilities(report: Mapping[str, Any], exceptions: Exceptions) -> Iterator[str]:
    """Yield a message for each known vulnerability that has no exception."""
    for package in report["dependencies"]:
        for advisory in package.get("vulns", ()):
            if not exceptions.keys() & {advisory["id"], *advisory["aliases"]}:
                fix_versions = ", ".join(advisory["fix_versions"]) or "no version yet"
                yield f"{package['name']} {package['version']}: {advisory['id']}, fixed in {fix_versions}"


def list_skipped(report: Mapping[str, Any]) -> list[str]:
    """Return the packages that could not be checked, which pip-audit treats as not vulnerable."""
    return [package["name"] for package in report["dependencies"] if "skip_reason" in package]


def audit_file(requirements: Path) -> list[dict[str, Any]]:
    """Run pip-audit on a requirements file, without installing its packages."""
    command = [TOOL / "bin/pip-audit", "--disable-pip", "--no-deps", "--progress-spinner=off", "--format=json"]
    result = subprocess.run(
        [*command, f"--requirement={requirements}"], capture_output=True, text=True, timeout=600, check=False
    )
    try:
        return list(json.loads(result.stdout)["dependencies"])
    except ValueError:
        return [{"name": requirements.name, "skip_reason": result.stderr}]


def audit_all() -> dict[str, Any]:
    """Audit the image's lock files. Try one package first, to fail fast if PyPI is unavailable."""
    if not (TOOL / "bin/pip-audit").exists():
        uv = [sys.executable, "-m", "uv", "--quiet", "--system-certs"]
        subprocess.run([*uv, "venv", "--clear", "--python", sys.executable, TOOL], check=True)
        subprocess.run([*uv, "pip", "install", "--python", TOOL / "bin/python", "pip-audit"], check=True)
    with TemporaryDirectory() as folder:
        first = Path(folder) / "first.txt"
        first.write_text(next(line for line in LOCKED[0].read_text().splitlines() if "==" in line).rstrip(" \\"))
        report = {"dependencies": audit_file(first)}
    return (
        report
        if list_skipped(report)
        else {"dependencies": [package for path in LOCKED for package in audit_file(path)]}
    )


def main() -> int:
    """Print all problems and return the exit status."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--strict", action="store_true")
    parser.add_argument("--report", type=Path)
    parser.add_argument("--exceptions", type=Path, default=EXCEPTIONS)
    options = parser.parse_args()

    exceptions = tomllib.loads(options.exceptions.read_text())
    problems = list(validate_exceptions(exceptions, datetime.now(UTC).date()))
    try:
        report = json.loads(options.report.read_text()) if options.report else audit_all()
    except subprocess.SubprocessError as error:
        report = {"dependencies": [{"name": "pip-audit", "skip_reason": str(error)}]}
    problems += find_vulnerabilities(report, exceptions)
    for problem in problems:
        print(problem)
    if missing := list_skipped(report):
        print(f"Known vulnerabilities: NOT CHECKED, no data for {', '.join(missing)}")
        return 1 if problems or options.strict else 0
    print(f"Known vulnerabilities: {len(problems) or 'none'} in {len(report['dependencies'])} packages")
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
