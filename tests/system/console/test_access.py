"""The cost of rejecting hostile requests, and the console's access options at startup."""

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from outbox_mail.console.auth import AccessPolicy
from outbox_mail.console.login_throttle import MAX_FAILURES, MAX_FAILURES_PER_USER
from outbox_mail.operations.auth.console_users import read_users_file
from tests.support.command_runner import CommandRunner
from tests.support.fixtures.console import Browser
from tests.support.users_files import (
    PASSWORD,
    extend_lockout_window,
    fast_hash_users_file,
    users_file,
)

__all__ = ["extend_lockout_window", "fast_hash_users_file", "users_file"]

Browse = Callable[..., Browser]


@pytest.mark.bounds(cpu_seconds=2, memory_mb=50)
def test_repeated_login_failures_are_throttled(browse: Browse, fast_hash_users_file: Path) -> None:
    access = AccessPolicy(password="shared by all", users=read_users_file(fast_hash_users_file))
    console = browse(access)

    assert console.get("/").status_code == 401
    assert console.get("/", auth=("vera", "wrong")).status_code == 401
    assert "vera, viewer" in console.get("/providers", auth=("vera", PASSWORD)).text
    assert "anybody, viewer" in console.get("/providers", auth=("anybody", "shared by all")).text

    for number in range(MAX_FAILURES_PER_USER):
        other = f"192.0.2.{number // (MAX_FAILURES - 1)}"
        console._transport.client = (other, 1)
        assert console.get("/style.css", auth=("sam", f"{number}")).status_code == 401
    console._transport.client = ("192.0.2.100", 1)
    assert console.get("/style.css", auth=("sam", PASSWORD)).status_code == 429
    assert console.get("/style.css", auth=("vera", PASSWORD)).status_code == 200


@pytest.mark.bounds(cpu_seconds=1, memory_mb=20)
def test_unbounded_form_is_rejected_before_reading(browse: Browse) -> None:
    asked = {
        "type": "http",
        "http_version": "1.1",
        "scheme": "http",
        "method": "POST",
        "path": "/holds",
        "query_string": b"",
        "headers": [(b"host", b"127.0.0.1:8900")],
        "client": ("127.0.0.1", 50000),
    }
    answers: list[Any] = []

    async def receive() -> Any:
        return {"type": "http.request", "body": b"x" * 10_000, "more_body": True}

    async def send(answer: Any) -> None:
        answers.append(answer)

    asyncio.run(browse().app(asked, receive, send))

    assert answers[0]["status"] == 413


def test_act_as_requires_passwordless_console(database_url: str) -> None:
    ran = CommandRunner(OUTBOX_MAIL_DATABASE_URL=database_url, OUTBOX_MAIL_CONSOLE_PASSWORD="x")(
        "console", "--act-as=ayse"
    )
    assert ran.code == 2
    assert "--act-as" in ran.err
