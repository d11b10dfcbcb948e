"""Dependencies are pinned. Those of the image are pinned by hash and audited for vulnerabilities."""

import json
import re
import subprocess
import sys
import tomllib
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
import yaml
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).parents[3]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
_LOCKED = re.compile(r"^([\w.-]+)==(\S+)( ; [^\\]+)?((?: \\\n    --hash=sha256:[0-9a-f]{64})+)\n", re.MULTILINE)

Audit = Callable[..., tuple[int, str]]


def read_lock_file(name: str) -> dict[str, str]:
    """Return the version of each package in a lock file, which must contain only hashed pins."""
    text = (ROOT / "requirements" / name).read_text()
    assert re.sub(r"^#.*\n", "", _LOCKED.sub("", text), flags=re.MULTILINE) == ""
    return {canonicalize_name(package): version for package, version, *_ in _LOCKED.findall(text)}


def is_satisfied(requirement: Requirement, versions: dict[str, str]) -> bool:
    name = canonicalize_name(requirement.name)
    return name in versions and requirement.specifier.contains(versions[name])


def find_unmet_requirements(requirements: list[str], versions: dict[str, str]) -> list[str]:
    """Return the requirements that the locked versions do not satisfy."""
    asked = [Requirement(requirement) for requirement in requirements]
    return [str(one) for one in asked if one.name != "outbox-mail" and not is_satisfied(one, versions)]


def test_lock_file_covers_all_runtime_extras() -> None:
    extras = PROJECT["project"]["optional-dependencies"]
    [installed] = re.findall(r"^EXTRAS_image := (.*)$", (ROOT / "Makefile").read_text(), re.MULTILINE)
    assert set(installed.split()) == extras.keys() - {"embedded", "dev", "django", "django-psycopg2", "docs"}
    wanted = [*PROJECT["project"]["dependencies"], *(one for extra in installed.split() for one in extras[extra])]

    assert find_unmet_requirements(wanted, read_lock_file("image.txt")) == [], "run make lock"
    assert find_unmet_requirements(PROJECT["build-system"]["requires"], read_lock_file("build.txt")) == [], (
        "run make lock"
    )


def test_development_lock_file_covers_every_extra() -> None:
    lines = (ROOT / "requirements/dev.txt").read_text().splitlines()
    versions = dict(line.split()[0].split("==") for line in lines if not line.startswith("#"))
    wanted = [*PROJECT["build-system"]["requires"], *PROJECT["project"]["dependencies"]]
    for requirements in PROJECT["project"]["optional-dependencies"].values():
        wanted += requirements

    assert find_unmet_requirements(wanted, versions) == [], "run make lock"


def test_each_image_has_an_exact_version() -> None:
    services = yaml.safe_load((ROOT / "docker-compose.yml").read_text())["services"].values()
    built = {service["image"] for service in services if "build" in service}
    images = [service["image"] for service in services if service["image"] not in built]
    images += re.findall(r"^FROM (\S+)", (ROOT / "Dockerfile").read_text(), re.MULTILINE)

    assert len(images) >= 5
    assert [image for image in images if not re.search(r":v?\d+\.\d+", image)] == []


@pytest.fixture
def audit(root: Path, tmp_path: Path) -> Audit:
    """A function that runs CI's check on a pip-audit report."""

    def run(exceptions: str = "", *options: str, **package: object) -> tuple[int, str]:
        (tmp_path / "report.json").write_text(json.dumps({"dependencies": [{"name": "starlette", **package}]}))
        (tmp_path / "exceptions.toml").write_text(exceptions)
        files = ["--report", tmp_path / "report.json", "--exceptions", tmp_path / "exceptions.toml"]
        ran = subprocess.run(
            [sys.executable, root / ".ci/audit.py", *files, *options], capture_output=True, text=True, check=False
        )
        assert ran.stderr == ""
        return ran.returncode, ran.stdout

    return run


def exception(days: int) -> str:
    until = (datetime.now(UTC) + timedelta(days=days)).date()
    return f'[CVE-2026-1]\nreason = "not reached"\nuntil = {until}\n'


FAULTY = {
    "version": "1.0",
    "vulns": [{"id": "PYSEC-2026-1", "aliases": ["CVE-2026-1"], "fix_versions": ["1.1"], "description": "…"}],
}


def test_vulnerability_fails_ci_without_a_dated_exception(audit: Audit) -> None:
    code, said = audit(**FAULTY)
    assert code == 1
    assert "starlette 1.0: PYSEC-2026-1, fixed in 1.1" in said
    assert audit(exception(days=2), **FAULTY)[0] == 0
    assert audit(version="1.1", vulns=[])[0] == 0


def test_unavailable_audit_is_reported_and_exceptions_still_expire(audit: Audit) -> None:
    away = {"skip_reason": "Dependency not found on PyPI and could not be audited"}
    code, said = audit(**away)
    assert code == 0
    assert "NOT CHECKED" in said
    assert audit("", "--strict", **away)[0] == 1
    assert audit(exception(days=-2), **away)[0] == 1
    assert audit("[CVE-2026-1]\nuntil = 2999-01-01", **away)[0] == 1
