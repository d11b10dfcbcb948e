"""The documented Microsoft 365 and Google Workspace settings work against fake servers."""

import json
import re
import shlex
from pathlib import Path

import pytest
import typer
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import rsa

from outbox_mail.cli.app import app
from outbox_mail.mail.providers.base import Deadline
from outbox_mail.mail.providers.registry import provider_from_url
from outbox_mail.testing.apis.oauth import TokenApi
from outbox_mail.testing.apis.server import ApiServer
from outbox_mail.testing.sample_emails import build_composed_email
from outbox_mail.testing.sink import Sink, SinkBehaviour

PAGE = "docs/how-to/send-through-microsoft-365.md"


def read_shell_lines(root: Path) -> list[str]:
    """Return the lines of the guide's shell snippets."""
    text = (root / PAGE).read_text()
    return [line for snippet in re.findall(r"```sh\n(.*?)```", text, re.DOTALL) for line in snippet.splitlines()]


def read_provider_urls(root: Path) -> list[str]:
    assigned = [shlex.split(line)[0].partition("=") for line in read_shell_lines(root)]
    return [value for name, _, value in assigned if name == "OUTBOX_MAIL_PROVIDER_URL"]


@pytest.fixture
def secrets(tmp_path: Path) -> Path:
    """Create the files that the guide expects in /run/secrets."""
    key = rsa.generate_private_key(public_exponent=65537, key_size=2048)
    form = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    account = {"client_email": "mail@project.example", "private_key": key.private_bytes(*form).decode()}
    (tmp_path / "google.json").write_text(json.dumps(account))
    (tmp_path / "microsoft").write_text(TokenApi.key)
    return tmp_path


def test_each_url_sends_an_email(root: Path, secrets: Path) -> None:
    api = TokenApi()
    api.client_id = "CLIENT-ID"
    account = json.loads((secrets / "google.json").read_text())
    api.public_key = serialization.load_pem_private_key(account["private_key"].encode(), None).public_key()
    found = read_provider_urls(root)
    assert len(found) == 4
    for url in found:
        behaviour = SinkBehaviour()
        if "oauth=" in url:
            behaviour.knows_token, behaviour.mechanisms = api.is_valid_token, ("XOAUTH2",)
        elif "@" in url:
            behaviour.credentials = "shop@example.com", "APP-PASSWORD"
        with ApiServer(api) as endpoint, Sink(behaviour) as sink:
            local = re.sub(r"smtp[a-z-]*\.(office365|gmail)\.com", f"127.0.0.1:{sink.port}", url)
            local = local.replace("/run/secrets", str(secrets)) + ("&" if "?" in url else "?") + "tls=none"
            provider = provider_from_url(local + (f"&token_url={endpoint.url}" if "oauth=" in url else ""))
            provider.send(build_composed_email(), Deadline.after(10))
            provider.close()
            assert len(sink.accepted) == 1
            assert sink.violations == []


def test_each_command_exists(root: Path) -> None:
    commands = typer.main.get_command(app).commands  # type: ignore[attr-defined]
    called = {line.split()[1] for line in read_shell_lines(root) if line.startswith("outbox-mail ")}
    assert called == {"doctor", "send-test"}
    assert called <= set(commands)
