"""A copy of the Docker Compose files, resolved by the real ``docker-compose config``. No Docker engine is contacted."""

import json
import os
import re
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest

ROOT = Path(__file__).parents[2]
SERVICES = frozenset({"migrate", "relay", "worker", "beat", "flower", "api", "console"})
"""The services that run the outbox-mail image."""


class ComposeProject:
    """A checkout in which ``docker/init`` has been run."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        shutil.copytree(ROOT / "docker", folder / "docker")
        for name in ("docker-compose.yml", ".env.example", "redis-users.acl", "examples", "docs"):
            (folder / name).symlink_to(ROOT / name)
        self.run_init().check_returncode()

    def run_init(self) -> subprocess.CompletedProcess[str]:
        return subprocess.run([self.folder / "docker/init"], capture_output=True, text=True, check=False)

    def read_variables(self) -> dict[str, str]:
        lines = (self.folder / ".env").read_text().splitlines()
        return dict(line.split("=", 1) for line in lines if line and not line.startswith("#"))

    def run_config(self) -> subprocess.CompletedProcess[str]:
        program = shutil.which("docker-compose", path=f"{ROOT}/.state/compose/bin:{os.environ['PATH']}")
        if program is None:
            pytest.skip("Docker Compose is not installed; run .ci/compose")
        command = [program, "--profile=*", "config", "--format=json"]
        environ = {"HOME": str(self.folder)}
        return subprocess.run(command, cwd=self.folder, env=environ, capture_output=True, text=True, check=False)

    def resolve(self, **variables: str) -> dict[str, Any]:
        """Append the variables to ``.env``, and return the services as the containers would see them."""
        with (self.folder / ".env").open("a") as file:
            file.writelines(f"{name}={value}\n" for name, value in variables.items())
        result = self.run_config()
        assert result.returncode == 0
        assert result.stderr == ""
        services: dict[str, Any] = json.loads(result.stdout.replace("$$", "$"))["services"]
        for service in services.values():
            environment = service.get("environment", {})
            service["environment"] = {name: value for name, value in environment.items() if value is not None}
        return services


def build_host_environment(service: dict[str, Any]) -> dict[str, str]:
    """Return a service's environment, with each path in a bind mount replaced by its path on the host."""
    environment = dict(service["environment"])
    [import_path] = re.findall(r"PYTHONPATH=(\S+)", (ROOT / "Dockerfile").read_text())
    mounted = {mount["target"]: mount["source"] for mount in service["volumes"]}
    if folders := [mounted[folder] for folder in import_path.split(":") if folder in mounted]:
        environment["PYTHONPATH"] = os.pathsep.join(folders)
    for mount in service["volumes"]:
        for name, value in service["environment"].items():
            if mount["type"] == "bind" and Path(value).is_relative_to(mount["target"]):
                environment[name] = mount["source"] + value.removeprefix(mount["target"])
    return environment
