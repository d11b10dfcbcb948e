"""The settings, secrets and files that each container receives for a given ``.env``."""

import json
import os
import re
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from outbox_mail.errors import ConfigurationError
from outbox_mail.settings import ENV_PREFIX, SECRETS, Settings, load_settings
from tests.support.compose_project import ROOT, SERVICES, ComposeProject, build_host_environment

BROKER_CLIENTS = SERVICES - {"api", "console"}
RECIPIENTS = {
    "database_url": SERVICES - {"flower"},
    "broker_url": BROKER_CLIENTS,
    "broker_sentinel_password": BROKER_CLIENTS,
    "provider_url": {"worker"},
    "providers": {"worker"},
    "dkim_keys": {"worker"},
    "dkim_without_key": {"worker"},
    "parameter_keys": {"worker", "api"},
    "feedback_secrets": {"api"},
    "console_password": {"console"},
    "sentry_dsn": SERVICES,
}
VALID_SECRETS = {
    "database_url": "postgresql://shop:own@db.test/shop",
    "broker_url": "redis://:own@broker.test/0",
    "sentry_dsn": "https://key@sentry.test/1",
    "feedback_secrets": "postmark:a-sufficiently-long-secret",
}


def find_recipients(services: dict[str, Any], value: str) -> set[str]:
    return {name for name, service in services.items() if value in json.dumps(service)}


def load_service_settings(service: dict[str, Any]) -> Settings:
    with patch.dict(os.environ, build_host_environment(service), clear=True):
        return load_settings()


def test_init_creates_private_passwords_and_every_mounted_path(project: ComposeProject) -> None:
    passwords = [value for name, value in project.read_variables().items() if name.endswith("PASSWORD")]
    assert len(set(passwords)) == len(passwords) > 10
    assert all(re.fullmatch("[0-9a-f]{48}", password) for password in passwords)
    assert (project.folder / ".env").stat().st_mode & 0o777 == 0o600
    for service in project.resolve().values():
        for mount in service.get("volumes", ()):
            assert mount["type"] == "volume" or Path(mount["source"]).exists()


def test_init_overwrites_nothing(project: ComposeProject) -> None:
    files = [project.folder / name for name in (".env", "tokens.toml", "users.toml", "secrets/key")]
    for file in files:
        file.write_text("mine")
    assert project.run_init().returncode == 0
    assert {file.read_text() for file in files} == {"mine"}


def test_init_reports_a_directory_in_place_of_a_file(project: ComposeProject) -> None:
    (project.folder / "users.toml").unlink()
    (project.folder / "users.toml").mkdir()
    result = project.run_init()
    assert result.returncode == 1
    assert "users.toml" in result.stderr


@pytest.mark.parametrize("name", ["POSTGRES_PASSWORD", "REDIS_PASSWORD", "FLOWER_PASSWORD"])
def test_passwords_have_no_default(project: ComposeProject, name: str) -> None:
    file = project.folder / ".env"
    file.write_text(f"{file.read_text()}{name}=\n")
    result = project.run_config()
    assert result.returncode != 0
    assert name in result.stderr
    assert "docker/init" in result.stderr


def test_every_setting_reaches_exactly_the_services_that_use_it(project: ComposeProject) -> None:
    assert RECIPIENTS.keys() >= SECRETS
    services = project.resolve(**{ENV_PREFIX + name.upper(): f"my-{name}-value" for name in Settings.model_fields})
    for name in Settings.model_fields:
        expected, value = RECIPIENTS.get(name, SERVICES), f"my-{name}-value"
        assert find_recipients(services, value) == expected, f"{name}: run docs/generate.py"
        assert {services[service]["environment"][ENV_PREFIX + name.upper()] for service in expected} == {value}


@pytest.mark.parametrize("folder", ["./secrets", "./elsewhere/secrets/"])
def test_secret_files_reach_exactly_the_services_that_use_them(project: ComposeProject, folder: str) -> None:
    (project.folder / folder).mkdir(parents=True, exist_ok=True)
    for name in SECRETS:
        (project.folder / folder / name).write_text(VALID_SECRETS.get(name, name) + "\n")
    files = {f"{ENV_PREFIX}{name.upper()}_FILE": f"/secrets/{name}" for name in SECRETS}
    services = project.resolve(SECRETS_FOLDER=folder, OUTBOX_MAIL_PROVIDER_URL="", **files)

    assert find_recipients(services, '"target": "/secrets"') == {"worker"}
    for name in SECRETS:
        assert find_recipients(services, f"/secrets/{name}") == RECIPIENTS[name]
        for service in RECIPIENTS[name]:
            assert getattr(load_service_settings(services[service]), name).get_secret_value() == VALID_SECRETS.get(
                name, name
            )


@pytest.mark.parametrize("name", ["OUTBOX_MAIL_PARAMETER_KEYS_FILE", "OUTBOX_MAIL_DATABASE_URL_FILE"])
def test_missing_secret_file_stops_the_api(project: ComposeProject, name: str) -> None:
    with pytest.raises(ConfigurationError, match=name):
        load_service_settings(project.resolve(**{name: "/secrets/missing"})["api"])


def test_each_password_reaches_only_its_own_service(project: ComposeProject) -> None:
    expected = {
        "POSTGRES_PASSWORD": {"postgres", "migrate", "logins"},
        "REDIS_PASSWORD": {"redis"},
        "DOCTOR_REDIS_PASSWORD": {"redis", "migrate"},
        "FLOWER_PASSWORD": {"flower"},
        "FLOWER_OAUTH2_SECRET": {"flower"},
        "ERP_SECRET": {"worker"},
        "AWS_SECRET_ACCESS_KEY": {"worker"},
        **{f"{name}_DATABASE_PASSWORD": {"logins"} for name in ("PRODUCER", "SUPPORT", "AUTHOR")},
        **{f"{name.upper()}_DATABASE_PASSWORD": {"logins", name} for name in SERVICES - {"migrate", "flower"}},
        **{f"{name.upper()}_REDIS_PASSWORD": {"redis", name} for name in BROKER_CLIENTS - {"migrate"}},
    }
    assert {name for name in project.read_variables() if name.endswith("PASSWORD")} <= expected.keys()
    services = project.resolve(**{name: f"x{name}x" for name in expected})
    assert {name: find_recipients(services, f"x{name}x") for name in expected} == expected
    for name in BROKER_CLIENTS - {"migrate"}:
        assert services[name]["environment"]["OUTBOX_MAIL_BROKER_URL"].startswith(f"redis://{name}:x")


def test_each_service_can_have_its_own_urls(project: ComposeProject) -> None:
    expected = {f"{name.upper()}_DATABASE_URL": {name} for name in SERVICES - {"migrate", "flower"}}
    expected |= {f"{name.upper()}_BROKER_URL": {name} for name in BROKER_CLIENTS - {"migrate"}}
    expected |= {"OUTBOX_MAIL_DATABASE_URL": {"migrate"}, "DOCTOR_BROKER_URL": {"migrate"}}
    services = project.resolve(**{name: f"x{name}x" for name in expected})
    assert {name: find_recipients(services, f"x{name}x") for name in expected} == expected


@pytest.mark.parametrize(
    ("setting", "password", "owner_password", "bundled_url"),
    [
        ("DATABASE_URL", "DATABASE_PASSWORD", "POSTGRES_PASSWORD", "postgresql://outbox_{}:{}@postgres:5432/outbox"),
        ("BROKER_URL", "REDIS_PASSWORD", "REDIS_PASSWORD", "redis://{}:{}@redis:6379/0"),
    ],
    ids=["database", "broker"],
)
def test_first_url_source_is_used_and_hides_the_other_passwords(
    project: ComposeProject, setting: str, password: str, owner_password: str, bundled_url: str
) -> None:
    names, shared = RECIPIENTS[setting.lower()] - {"migrate"}, ENV_PREFIX + setting
    passwords = {f"{name.upper()}_{password}": "own-password" for name in names}
    own_urls = {f"{name.upper()}_{setting}": "own-url" for name in names}
    # Each step adds to the same .env.
    steps = [
        (passwords | {owner_password: "owner-password"}, bundled_url, "owner-password"),
        ({shared: "shared-url"}, "shared-url", "own-password"),
        ({f"{shared}_FILE": "/secrets/url"}, "/secrets/url", "shared-url"),
        (own_urls | dict.fromkeys(passwords, ""), "own-url", "owner-password"),
    ]
    for variables, url, hidden in steps:
        services = project.resolve(**variables)
        for name in names:
            assert services[name]["environment"][shared] == url.format(name, "own-password")
        assert not find_recipients(services, hidden) & names


def test_override_file_replaces_a_url_only_through_environment(project: ComposeProject) -> None:
    name = "OUTBOX_MAIL_DATABASE_URL"
    (project.folder / "extra.env").write_text(f"{name}=overridden\n")
    (project.folder / "docker-compose.override.yml").write_text(
        "services:\n"
        f"  relay:\n    environment:\n      {name}: overridden\n"
        f"  api:\n    environment:\n      {name}: !reset null\n"
        "  beat:\n    env_file: [extra.env]\n"
    )
    services = project.resolve()
    assert find_recipients(services, "overridden") == {"relay"}
    assert name not in services["api"]["environment"]


@pytest.mark.parametrize(
    ("names", "stopped"),
    [
        ([], set()),
        (["DATABASE_URL"], {"postgres", "logins"}),
        (["DATABASE_URL_FILE"], {"postgres", "logins"}),
        (["BROKER_URL", "BROKER_URL_FILE"], {"redis"}),
    ],
)
def test_own_server_replaces_the_bundled_one(project: ComposeProject, names: list[str], stopped: set[str]) -> None:
    services = project.resolve(**{ENV_PREFIX + name: "/secrets/url" for name in names})
    assert find_recipients(services, '"replicas": 0') == stopped


def test_database_host_port_can_be_changed(project: ComposeProject) -> None:
    [default] = project.resolve()["postgres"]["ports"]
    services = project.resolve(POSTGRES_PORT="15432")
    [changed] = services["postgres"]["ports"]

    assert default["published"] == "5432"
    assert changed == default | {"published": "15432"}
    assert "@postgres:5432/" in services["worker"]["environment"]["OUTBOX_MAIL_DATABASE_URL"]


def test_guide_gives_the_address_and_login_of_flower(project: ComposeProject) -> None:
    guide = " ".join((ROOT / "docs/how-to/deploy-with-compose.md").read_text().split())
    flower = project.resolve()["flower"]
    [port] = flower["ports"]
    user, password = flower["environment"]["FLOWER_BASIC_AUTH"].split(":")

    assert f"http://{port['host_ip']}:{port['published']}" in guide
    assert f"Log in as `{user}` with `FLOWER_PASSWORD`" in guide
    assert password == project.read_variables()["FLOWER_PASSWORD"]


def test_documented_settings_are_applied(project: ComposeProject) -> None:
    blocks = re.findall(r"```ini\n(.*?)```", (ROOT / "docs/how-to/deploy-with-compose.md").read_text(), re.DOTALL)
    variables = dict(line.split("=", 1) for line in "".join(blocks).splitlines())
    (project.folder / "secrets/parameter-keys").write_text("keys")
    (project.folder / "settings/shared.env").write_text("SSL_CERT_FILE=/settings/ca.pem\n")
    services = project.resolve(**variables)

    assert variables.items() <= services["worker"]["environment"].items()
    assert {load_service_settings(services[name]).templates for name in SERVICES} == {("database:",)}
    assert find_recipients(services, "SECRET_ACCESS_KEY") == {"worker", "api", "console", "migrate"}
    for value in (":4318", "host-gateway", "/settings/ca.pem"):
        assert find_recipients(services, value) == SERVICES


@pytest.mark.parametrize(("encoding", "newline"), [("utf-8", "\n"), ("utf-8-sig", "\r\n")])
def test_env_file_without_service_passwords_works(project: ComposeProject, encoding: str, newline: str) -> None:
    (project.folder / ".env").write_text(
        "POSTGRES_PASSWORD=pg\nREDIS_PASSWORD=rd\nFLOWER_PASSWORD=fl\nRELAY_DATABASE_PASSWORD=\n"
        'OUTBOX_MAIL_DEFAULT_SENDER="Ayşe <a@x.test>"\nexport OUTBOX_MAIL_MESSAGE_ID_DOMAIN=x.test # ours\n'
        "OUTBOX_MAIL_SUBJECT_PREFIX='[$US #1]'\n",
        encoding=encoding,
        newline=newline,
    )
    services = project.resolve()
    for name in ("migrate", "relay", "worker", "beat"):
        settings = load_service_settings(services[name])
        assert settings.database_url.get_secret_value() == "postgresql://outbox:pg@postgres:5432/outbox"
        assert settings.broker_url.get_secret_value() == "redis://:rd@redis:6379/0"
        assert settings.default_sender == "Ayşe <a@x.test>"
        assert settings.subject_prefix == "[$US #1]"


def test_default_environments_are_valid(project: ComposeProject) -> None:
    services = project.resolve()
    known = {ENV_PREFIX + name.upper() for name in Settings.model_fields}
    for name in SERVICES:
        load_service_settings(services[name])
        assert {key.removesuffix("_FILE") for key in services[name]["environment"] if ENV_PREFIX in key} <= known


def test_misspelt_setting_stops_the_worker(project: ComposeProject) -> None:
    with pytest.raises(ConfigurationError, match="OUTBOX_MAIL_REDIRECT_TO"):
        load_service_settings(project.resolve(OUTBOX_MAIL_REDIRCT_TO="qa@x.test")["worker"])


def test_uploads_and_erasure_log_are_kept_in_volumes(project: ComposeProject) -> None:
    services = project.resolve()
    assert {
        (name, mount["source"], mount["target"], "ro" if mount.get("read_only") else "rw")
        for name in SERVICES
        for mount in services[name]["volumes"]
        if mount["type"] == "volume"
    } == {
        ("api", "stored", "/stored", "rw"),
        ("worker", "stored", "/stored", "rw"),
        ("console", "stored", "/stored", "ro"),
        ("console", "erasures", "/erasures", "rw"),
    }
    assert "file:///stored" in load_service_settings(services["worker"]).attachment_stores
    assert load_service_settings(services["console"]).erasure_list.startswith("/erasures/")
