"""Console authentication and authorisation."""

import re
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.parse import urljoin

import pytest
from starlette.datastructures import Headers

from outbox_mail.console.auth import AccessPolicy
from outbox_mail.console.login_throttle import MAX_FAILURES
from outbox_mail.errors import ConfigurationError
from outbox_mail.operations.auth import console_users
from outbox_mail.operations.auth.console_roles import Role
from outbox_mail.operations.auth.console_users import read_users_file
from tests.support.commands import InProcessRunner
from tests.support.fixtures.console import Browser
from tests.support.users_files import (
    PASSWORD,
    PROXY,
    extend_lockout_window,
    fast_hash_users_file,
    users_file,
)

__all__ = ["extend_lockout_window", "fast_hash_users_file", "users_file"]

Browse = Callable[..., Browser]


@pytest.mark.quick
def test_throttle_is_per_user_behind_proxy(browse: Browse, fast_hash_users_file: Path) -> None:
    proxied = browse(AccessPolicy(users=read_users_file(fast_hash_users_file)), client="10.0.0.7")
    for number in range(MAX_FAILURES):
        assert proxied.get("/style.css", auth=("sam", f"{number}")).status_code == 401

    assert proxied.get("/style.css", auth=("sam", PASSWORD)).status_code == 429
    assert proxied.get("/style.css", auth=("vera", PASSWORD)).status_code == 200


def test_concurrent_valid_logins_are_not_throttled(browse: Browse, users_file: Path) -> None:
    tabs = MAX_FAILURES + 5
    with browse(AccessPolicy(users=read_users_file(users_file))) as console, ThreadPoolExecutor(tabs) as browser:
        opened = browser.map(lambda _: console.get("/style.css", auth=("vera", PASSWORD)).status_code, range(tabs))
        assert set(opened) == {200}


@pytest.mark.parametrize(
    "headers",
    [{"X-Forwarded-For": "192.0.2.1"}, {"Via": "1.1 proxy"}, {"Origin": "https://console.example.com"}],
    ids=lambda headers: next(iter(headers)),
)
def test_passwordless_console_rejects_proxied_requests(browse: Browse, headers: dict[str, str]) -> None:
    console = browse(AccessPolicy(acting="ayse"))

    refused = console.get("/", headers=headers)

    assert refused.status_code == 403
    assert "OUTBOX_MAIL_CONSOLE_USERS" in refused.text
    assert console.get("/", headers={"Origin": "http://127.0.0.1:8900"}).status_code == 200


def test_only_trusted_proxy_can_set_user_and_groups(browse: Browse, users_file: Path) -> None:
    access = AccessPolicy(users=read_users_file(users_file))
    ops = {"X-Forwarded-User": "olga", "X-Forwarded-Groups": "staff,mail-ops"}

    proxied = browse(access, client="10.0.0.7")
    assert "olga, operator" in proxied.get("/", headers=ops).text
    assert "olga, support" in proxied.get("/", headers=ops | {"X-Forwarded-Groups": "desk-1"}).text
    assert proxied.get("/", headers=ops | {"X-Forwarded-Groups": "staff"}).status_code == 401
    assert browse(access, client="10.0.1.7").get("/", headers=ops).status_code == 401


@pytest.mark.parametrize(("name", "encoding"), [("Ayşe", "utf-8"), ("Niccolà", "utf-8"), ("Åsa", "latin-1")])
def test_proxy_headers_may_contain_non_ascii_names(tmp_path: Path, name: str, encoding: str) -> None:
    path = tmp_path / "users.toml"
    path.write_text(PROXY.replace("mail-ops", "Geschäftsführung"), encoding="utf-8")
    proxy = read_users_file(path).proxy
    raw = [(b"x-forwarded-user", name.encode(encoding)), (b"x-forwarded-groups", "Geschäftsführung".encode(encoding))]

    assert proxy is not None
    assert proxy.authenticate("10.0.0.7", Headers(raw=raw)) == console_users.User(name, Role.OPERATOR)


def test_group_with_a_unicode_space_is_another_group(tmp_path: Path) -> None:
    path = tmp_path / "users.toml"
    path.write_text(PROXY)
    proxy = read_users_file(path).proxy
    raw = [(b"x-forwarded-user", b"ada"), (b"x-forwarded-groups", "mail-ops\N{NO-BREAK SPACE}".encode())]

    assert proxy is not None
    assert proxy.authenticate("10.0.0.7", Headers(raw=raw)) != console_users.User("ada", Role.OPERATOR)


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("", "no users are defined"),
        ('[users.vera]\nrole = "boss"\npassword = "x"', "users.vera: role"),
        ('[users.vera]\npassword = "correct horse"', "users.vera: password"),
        ('[proxy]\naddresses = ["proxy"]\nuser_header = "U"\ngroups_header = "G"', "proxy: addresses"),
        ('[proxy]\naddresses = ["10.0.0.1"]\nuser_header = "U"\ngroups_header = "G"', "no group has a role"),
    ],
)
def test_invalid_users_file_fails_startup(tmp_path: Path, text: str, problem: str) -> None:
    path = tmp_path / "users.toml"
    path.write_text(text)
    with pytest.raises(ConfigurationError, match=problem):
        read_users_file(path)


def test_short_password_is_rejected() -> None:
    ran = InProcessRunner()("console-user", "vera", stdin="short\n")
    assert ran.code == 2
    assert ran.out == ""
    assert "password" in ran.err


@pytest.mark.parametrize("path", ["/", "/failures", "/templates/ORDER_CONFIRMED"])
def test_stylesheet_resolves_under_path_prefix(browse: Callable[..., Browser], path: str) -> None:
    """A reverse proxy may strip a path prefix."""
    page = browse().get(path).text

    (style,) = re.findall(r'<link rel="stylesheet" href="([^"]+)">', page)
    assert urljoin(f"https://example.com/mail{path}", style) == "https://example.com/mail/style.css"
