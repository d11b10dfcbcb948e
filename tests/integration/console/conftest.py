"""A test client for the console."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from types import CodeType
from typing import Any, ClassVar

import pytest
from jinja2 import Environment
from jinja2.bccache import Bucket, BytecodeCache
from starlette.testclient import TestClient
from starlette.types import Receive, Scope, Send

from outbox_mail.console import pages
from outbox_mail.console.app import create_app
from outbox_mail.console.auth import AccessPolicy
from outbox_mail.operations.messages import attachment_files, resend, subjects
from outbox_mail.outbox.signals import Signals
from outbox_mail.runtime.wiring import build_database
from outbox_mail.settings import load_settings
from tests.support.logins import build_role_url

Ask = Callable[..., TestClient]


class Browser(TestClient):
    """A test client that submits forms as a browser would."""

    def submit(self, page: str, path: str, **fields: str) -> Any:
        """Submit a form from ``page`` to ``path``, follow redirects and return the response."""
        token = re.search(r'name="csrf" value="([0-9a-f]+)"', self.get(page).text)
        assert token, page
        return self.post(
            path, data=fields | {"csrf": token[1]}, headers={"Origin": str(self.base_url.join("/")).rstrip("/")}
        )


class _CompiledPages(BytecodeCache):
    """Shares pages between the tests' consoles, because compiling a page costs more than rendering it."""

    _code: ClassVar[dict[tuple[str, str], CodeType | None]] = {}

    def load_bytecode(self, bucket: Bucket) -> None:
        bucket.code = self._code.get((bucket.key, bucket.checksum))

    def dump_bytecode(self, bucket: Bucket) -> None:
        self._code[bucket.key, bucket.checksum] = bucket.code


@pytest.fixture(autouse=True)
def _extend_page_budgets(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a slow machine from leaving subjects and attachments out of a page."""
    monkeypatch.setattr(subjects, "_MAX_CPU_SECONDS", 3600)
    monkeypatch.setattr(attachment_files, "_MEASURE_TIMEOUT_SECONDS", 3600)
    monkeypatch.setattr(resend, "_STORE_TIMEOUT_SECONDS", 3600)


@pytest.fixture
def browse(database_url: str, root: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., Browser]]:
    """A factory for console clients.

    ``client`` sets the remote address, and ``below`` mounts the console under a reverse proxy's path prefix.
    """
    monkeypatch.setattr(pages, "Environment", partial(Environment, bytecode_cache=_CompiledPages()))
    settings = load_settings(
        database_url=build_role_url("console", database_url),
        provider_url="console:",
        templates=f"{root}/examples/shop/templates,database:",
    )
    database = build_database(settings, Signals(), process="console")

    def start(access: AccessPolicy | None = None, client: str = "127.0.0.1", below: str = "") -> Browser:
        app = create_app(settings, database, access or AccessPolicy(acting="ayse"))

        async def proxy(scope: Scope, receive: Receive, send: Send) -> None:
            assert scope["path"].startswith(f"{below}/"), f"{scope['path']} is another site's"
            await app({**scope, "path": scope["path"].removeprefix(below)}, receive, send)

        return Browser(proxy if below else app, base_url=f"http://127.0.0.1:8900{below}", client=(client, 50000))

    yield start
    database.close()
