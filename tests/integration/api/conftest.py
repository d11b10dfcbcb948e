"""Fixtures for an API server that the tests in this package share."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any
from uuid import uuid4

import psycopg
import pytest

from outbox_mail.embedded import PostgresServer
from outbox_mail.operations.auth.api_tokens import hash_token
from tests.integration.api.client import ApiClient
from tests.integration.api.threaded_server import run_api_in_thread
from tests.support.logins import build_role_url

TOKENS = f"""
[tokens.shop]
hashes = ["{hash_token("of shop")}", "{hash_token("of shop, its next one")}"]
templates = ["HELLO", "shop/*", "outbox_mail/plain"]
events = ["order.*"]
attachments = "file://FOLDER/files"

[tokens.billing]
hashes = ["{hash_token("of billing")}"]
templates = ["*"]

[tokens.scoped]
hashes = ["{hash_token("of scoped")}"]
templates = ["*"]
events = ["*"]
scope_ordering_keys = true

[tokens.slow]
hashes = ["{hash_token("of slow")}"]
templates = ["*"]
rate_per_second = 0.02
"""


@pytest.fixture(scope="package")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The folder with the server's templates, tokens and attachments."""
    folder = tmp_path_factory.mktemp("api")
    for name in ("HELLO", "shop/HELLO"):
        template = folder / "templates" / name
        template.mkdir(parents=True)
        (template / "subject.txt").write_text("Hello {{ name }}")
        (template / "body.txt").write_text("Hello {{ name }}")
        (template / "template.toml").write_text('priority = "high"\n[parameters]\nname = "string"\n')
    (folder / "files").mkdir()
    (folder / "tokens.toml").write_text(TOKENS.replace("FOLDER", str(folder)))
    return folder


@pytest.fixture(scope="package")
def api_database(postgres: PostgresServer) -> str:
    """The URL of the shared server's database."""
    # The system tests have their own instance of this fixture.
    name = f"api_{uuid4().hex}"
    postgres.create_database(name, template="migrated")
    return postgres.get_database_url(name)


@pytest.fixture(scope="package")
def api_settings(folder: Path) -> dict[str, str]:
    """The shared server's environment variables."""
    return {
        "OUTBOX_MAIL_API_TOKENS": str(folder / "tokens.toml"),
        "OUTBOX_MAIL_ATTACHMENT_STORES": f"file://{folder}/files",
        "OUTBOX_MAIL_DEFAULT_SENDER": "shop@example.com",
        "OUTBOX_MAIL_SENDER_DOMAINS": "Example.com",
    }


@pytest.fixture(scope="module")
def api(api_database: str, folder: Path, api_settings: dict[str, str]) -> Iterator[ApiClient]:
    """A client for the shared API server."""
    with run_api_in_thread(build_role_url("api", api_database), folder, **api_settings) as api:
        yield api


@pytest.fixture(scope="package")
def api_connection(api_database: str) -> Iterator[psycopg.Connection[Any]]:
    """A connection to the shared server's database."""
    with psycopg.connect(api_database, autocommit=True) as connection:
        yield connection
