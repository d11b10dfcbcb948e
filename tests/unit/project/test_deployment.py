"""Check docker-compose.yml and the Dockerfile against the code. No Docker engine is needed."""

import importlib.util
import re
import shlex
from pathlib import Path
from typing import Any

import yaml

from outbox_mail.settings import Settings

ROOT = Path(__file__).parents[3]
COMPOSE: dict[str, Any] = yaml.safe_load((ROOT / "docker-compose.yml").read_text())
SERVICES: dict[str, dict[str, Any]] = COMPOSE["services"]
IMAGE = SERVICES["migrate"]["image"]
OURS = sorted(name for name, service in SERVICES.items() if service["image"] == IMAGE)
DOCKERFILE = (ROOT / "Dockerfile").read_text()


def test_image_is_built_once_and_never_pulled() -> None:
    assert [name for name in OURS if "build" in SERVICES[name]] == ["migrate"]
    assert {SERVICES[name]["pull_policy"] for name in OURS} == {"never"}


def test_all_services_are_defined() -> None:
    assert set(OURS) == {"migrate", "relay", "worker", "beat", "flower", "api", "console"}
    assert {"postgres", "redis", "mail"} <= set(SERVICES)
    assert SERVICES["relay"]["deploy"]["replicas"] == 2
    assert all(SERVICES[name]["profiles"] == [name] for name in ("mail", "api", "console"))


def test_worker_grace_period_covers_in_flight_sends() -> None:
    grace = int(SERVICES["worker"]["stop_grace_period"].removesuffix("s"))
    assert grace > Settings.model_fields["send_deadline_seconds"].default


def test_ports_are_published_on_loopback_only() -> None:
    ports = [port for service in SERVICES.values() for port in service.get("ports", [])]
    assert ports
    assert all(port.startswith("127.0.0.1:") for port in ports)


def test_every_service_has_healthcheck_and_restart_policy() -> None:
    for name, service in SERVICES.items():
        assert service.get("restart") == ("no" if name in {"migrate", "logins"} else "unless-stopped"), name
    assert SERVICES["migrate"]["healthcheck"] == {"disable": True}
    for name in ("postgres", "redis", "relay", "worker", "beat", "flower", "api", "console"):
        assert "test" in health(name), name


def health(service: str) -> dict[str, Any]:
    return SERVICES[service].get("healthcheck") or {"test": ["CMD", *image_healthcheck()]}


def image_healthcheck() -> list[str]:
    found = re.search(r"^HEALTHCHECK .* CMD (\[.*\])$", DOCKERFILE, re.MULTILINE)
    assert found
    return list(yaml.safe_load(found[1]))


def test_image_healthcheck_matches_default_command() -> None:
    assert image_healthcheck() == health("relay")["test"][1:]


def test_service_waits_for_the_migration_and_the_broker() -> None:
    assert SERVICES["migrate"]["depends_on"] == {"postgres": {"condition": "service_healthy"}}
    assert SERVICES["logins"]["depends_on"] == {"migrate": {"condition": "service_completed_successfully"}}
    for name in ("relay", "worker", "beat", "flower", "api", "console"):
        assert SERVICES[name]["depends_on"] == {
            "migrate": {"condition": "service_completed_successfully"},
            "logins": {"condition": "service_completed_successfully"},
            "redis": {"condition": "service_healthy"},
        }


def test_image_user_owns_the_volumes() -> None:
    assert re.search(r"^RUN install .*--owner=outbox .* /stored /erasures\nUSER outbox$", DOCKERFILE, re.MULTILINE)


def test_containers_are_read_only_and_unprivileged() -> None:
    for name in OURS:
        service = SERVICES[name]
        assert service["read_only"] is True
        assert service["cap_drop"] == ["ALL"]
        assert service["security_opt"] == ["no-new-privileges:true"]
    assert "\nUSER outbox\n" in DOCKERFILE


def test_copied_files_exist_and_are_not_dockerignored() -> None:
    allowed = {line[1:] for line in (ROOT / ".dockerignore").read_text().splitlines() if line.startswith("!")}
    sources = [
        source
        for line in re.findall(r"^COPY (?!--from)(.+)$", DOCKERFILE, re.MULTILINE)
        for source in shlex.split(line)[:-1]
    ]
    assert sources
    for source in sources:
        assert (ROOT / source).exists(), source
        assert source in allowed, f"{source} is kept out by .dockerignore"


def test_image_contains_all_imported_modules() -> None:
    copied = set(re.findall(r"^COPY (\w+) \w+$", DOCKERFILE, re.MULTILINE))
    assert {"relay", "tasks", "outbox_mail", "migrations"} <= copied
    for module in ("relay", "tasks", "celeryconfig"):
        assert importlib.util.find_spec(module) is not None


def test_image_starts_as_a_relay() -> None:
    assert re.search(r'^CMD \["python", "-m", "outbox_mail\.service\.relay"\]$', DOCKERFILE, re.MULTILINE)


def test_demo_installs_what_its_destinations_need() -> None:
    [extras] = re.findall(r"^EXTRAS_demo := (.*)$", (ROOT / "Makefile").read_text(), re.MULTILINE)
    # The ERP destination uses HTTP.
    assert "http" in extras.split(",")
