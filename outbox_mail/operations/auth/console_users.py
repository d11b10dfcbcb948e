"""Who may use the console, and for what: the file of users."""

from __future__ import annotations

import base64
import binascii
import hashlib
import ipaddress
import os
import re
import secrets
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from hmac import compare_digest
from pathlib import Path
from typing import Any, Final

from outbox_mail.config.files import toml_of
from outbox_mail.config.toml_table import TomlKeys, within
from outbox_mail.errors import ConfigurationError, UsageError
from outbox_mail.operations.auth.console_roles import Role

_NAME: Final = re.compile(r"[a-z0-9][a-z0-9._@-]{0,79}")
_FEWEST_CHARS: Final = 10
# 32 MB and a tenth of a second for each guess.
_COST: Final = {"n": 2**15, "r": 8, "p": 1}
_MEMORY_BYTES: Final = 64 * 1024 * 1024
_SCHEME: Final = "scrypt"


@dataclass(frozen=True, slots=True)
class User:
    """Somebody who uses the console."""

    name: str
    role: Role


@dataclass(frozen=True, slots=True)
class Proxy:
    """A proxy that has asked people who they are, and says so in headers."""

    addresses: Sequence[ipaddress.IPv4Network | ipaddress.IPv6Network]
    """Whom to believe: from others the headers count for nothing."""
    user_header: str
    groups_header: str
    roles: Mapping[Role, Sequence[str]]
    """Patterns of the groups that have a role."""

    def user(self, address: str, headers: Mapping[str, str]) -> User | None:
        """Whom the proxy names; None: it is not the proxy, it names nobody, or one without a role."""
        try:
            peer = ipaddress.ip_address(address)
        except ValueError:
            return None
        name = headers.get(self.user_header, "").strip()[:100]
        if not name or not any(peer in network for network in self.addresses):
            return None
        groups = [group.strip() for group in headers.get(self.groups_header, "").split(",")]
        for role in reversed(list(Role)):
            if any(fnmatchcase(group, pattern) for pattern in self.roles.get(role, ()) for group in groups):
                return User(name, role)
        return None


class Users:
    """Those who have a password, and the proxy that may name others."""

    def __init__(self, named: Mapping[str, tuple[Role, str]], proxy: Proxy | None = None) -> None:
        self._named, self.proxy = named, proxy
        # What a name costs that nobody has, so that the time of an answer does not tell who is there.
        self._nobody = hash_of(secrets.token_hex())

    def find(self, name: str, password: str) -> User | None:
        """Who it is, when the password is right. Takes a tenth of a second."""
        role, hash_ = self._named.get(name, (Role.VIEWER, self._nobody))
        return User(name, role) if is_right(password, hash_) and name in self._named else None


def hash_of(password: str) -> str:
    """What the file has in the password's place."""
    salt = secrets.token_bytes(16)
    return "$".join((_SCHEME, _text_of(salt), _text_of(_scrypt(password, salt))))


def is_right(password: str, hash_: str) -> bool:
    """Whether ``hash_of`` made the hash of this password."""
    _, salt, made = hash_.split("$")
    return compare_digest(_scrypt(password, base64.b64decode(salt)), base64.b64decode(made))


def table_of(name: str, role: Role, password: str) -> str:
    """The lines for the file. Raises ``UsageError`` for a name or password that is none."""
    if not _NAME.fullmatch(name):
        raise UsageError("name", "it is none", "Write up to 80 lower-case letters, digits and . _ @ -")
    if len(password) < _FEWEST_CHARS:
        raise UsageError("password", f"it is shorter than {_FEWEST_CHARS} characters", "Take a longer one")
    return f'[users."{name}"]\nrole = "{role}"\npassword = "{hash_of(password)}"\n'


def read_users(path: Path, environment: Mapping[str, str] = os.environ) -> Users:
    """Read the file strictly. Raises ``ConfigurationError`` that names the key at fault."""
    table = toml_of(path, "the file of the console's users")
    with within(f"{path}: "):
        TomlKeys(table, environment).refuse_the_rest(others=["users", "proxy"])
        users, proxy = table.get("users", {}), table.get("proxy")
        if not isinstance(users, dict) or not (users or proxy):
            raise ConfigurationError("it names nobody. Make an entry: outbox-mail console-user NAME --role operator")
        named = {name: _read_user(name, value, environment) for name, value in users.items()}
        return Users(named, None if proxy is None else _read_proxy(proxy, environment))


def _read_user(name: str, table: Any, environment: Mapping[str, str]) -> tuple[Role, str]:
    where = f"users.{name[:80]}"
    if not isinstance(table, dict):
        raise ConfigurationError(f"{where}: write [{where}] with role and password below it")
    with within(f"{where}: "):
        keys = TomlKeys(table, environment)
        role = Role(keys.choice("role", list(Role), Role.VIEWER))
        hash_ = keys.text("password")
        keys.refuse_the_rest()
        if not _is_hash(hash_):
            raise ConfigurationError("password: outbox-mail console-user makes its hash; it must not stand here itself")
    return role, hash_


def _read_proxy(table: Any, environment: Mapping[str, str]) -> Proxy:
    if not isinstance(table, dict):
        raise ConfigurationError("proxy: write [proxy] with addresses, user_header and groups_header below it")
    with within("proxy: "):
        keys = TomlKeys(table, environment)
        networks = []
        for address in keys.texts("addresses"):
            try:
                networks.append(ipaddress.ip_network(address))
            except ValueError:
                raise ConfigurationError(
                    f"addresses: {address[:80]!r} is none. Write 10.0.0.5 or 10.0.0.0/24"
                ) from None
        user_header, groups_header = keys.text("user_header"), keys.text("groups_header")
        roles = {role: keys.texts(role, ()) for role in Role}
        keys.refuse_the_rest()
        if not any(roles.values()):
            raise ConfigurationError('no group has a role. Write operator = ["mail-operators"]')
    return Proxy(networks, user_header, groups_header, roles)


def _is_hash(text: str) -> bool:
    parts = text.split("$")
    try:
        return (
            len(parts) == 3 and parts[0] == _SCHEME and all(base64.b64decode(part, validate=True) for part in parts[1:])
        )
    except binascii.Error:
        return False


def _scrypt(password: str, salt: bytes) -> bytes:
    return hashlib.scrypt(
        password.encode("utf-8", "surrogateescape"), salt=salt, maxmem=_MEMORY_BYTES, dklen=32, **_COST
    )


def _text_of(data: bytes) -> str:
    return base64.b64encode(data).decode()
