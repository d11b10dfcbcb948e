"""The console users file, which defines users, their roles and proxy authentication."""

import base64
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
from typing import Annotated, Final, NamedTuple

from pydantic import Field

from outbox_mail.config.files import read_toml
from outbox_mail.config.toml_table import prefix_errors
from outbox_mail.config.validation import (
    ConfigString,
    ConfigStrings,
    ConfigTable,
    build_choice_validator,
    build_predicate_validator,
    validate_config,
)
from outbox_mail.errors import ConfigurationError, UsageError
from outbox_mail.operations.auth.console_roles import Role

_NAME: Final = re.compile(r"[a-z0-9][a-z0-9._@-]{0,79}")
_PADDING: Final = " \t"
"""The white space of HTTP headers. Stripping other spaces would give one group the role of another."""
_MIN_PASSWORD_CHARS: Final = 10
_MAX_WORK_BYTES: Final = 256 * 1024 * 1024
"""The limit on a hash's memory multiplied by its passes, so that a typing error cannot exhaust the server."""
_HASH: Final = re.compile(r"scrypt(?:\$n=([0-9]{1,9}),r=([0-9]{1,2}),p=([0-9]{1,2}))?\$([^$]+)\$([^$]+)")


class _ScryptCost(NamedTuple):
    n: int
    r: int
    p: int


# Each password attempt costs 32 MB and about 0.1 s.
_COST: Final = _ScryptCost(2**15, 8, 1)
_IMPLIED_COST: Final = _ScryptCost(2**15, 8, 1)
"""The cost of a hash that records none. It must stay the same when ``_COST`` is raised."""


@dataclass(frozen=True, slots=True)
class User:
    """An authenticated console user."""

    name: str
    role: Role


@dataclass(frozen=True, slots=True)
class AuthProxy:
    """A reverse proxy that authenticates users and identifies them in request headers."""

    addresses: Sequence[ipaddress.IPv4Network | ipaddress.IPv6Network]
    """The networks that the proxy connects from. Identity headers from any other IP address are ignored."""
    user_header: str
    groups_header: str
    roles: Mapping[Role, Sequence[str]]
    """The group name patterns that grant each role."""

    def authenticate(self, address: str, headers: Mapping[str, str]) -> User | None:
        """Return the user that the proxy identified in the request headers.

        Return None if the request did not come from a trusted IP address, if the user header is missing, or if none
        of the user's groups has a role.
        """
        try:
            peer = ipaddress.ip_address(address)
        except ValueError:
            return None
        name = _read_header(headers, self.user_header).strip(_PADDING)[:100]
        if not name or not any(peer in network for network in self.addresses):
            return None
        groups = [group.strip(_PADDING) for group in _read_header(headers, self.groups_header).split(",")]
        for role in reversed(list(Role)):
            if any(fnmatchcase(group, pattern) for pattern in self.roles.get(role, ()) for group in groups):
                return User(name, role)
        return None


class UserRegistry:
    """Stores the console's user accounts and, if configured, the reverse proxy that authenticates users."""

    def __init__(self, accounts: Mapping[str, tuple[Role, str]], proxy: AuthProxy | None = None) -> None:
        self._accounts = accounts
        self.proxy = proxy
        # Unknown names are checked against a dummy hash, so response times do not reveal which users exist.
        self._dummy_hash = hash_password(secrets.token_hex())

    def authenticate(self, name: str, password: str) -> User | None:
        """Return the named user if the password is correct, or None otherwise."""
        role, hash_ = self._accounts.get(name, (Role.VIEWER, self._dummy_hash))
        if verify_password(password, hash_) and name in self._accounts:
            return User(name, role)
        return None


def hash_password(password: str) -> str:
    """Return the salted scrypt hash that the users file stores instead of the password, with its cost."""
    salt = secrets.token_bytes(16)
    digest = _compute_scrypt_hash(password, salt, _COST)
    return f"scrypt$n={_COST.n},r={_COST.r},p={_COST.p}${_encode_base64(salt)}${_encode_base64(digest)}"


def verify_password(password: str, hash_: str) -> bool:
    """Return whether ``password`` matches a hash created by ``hash_password``."""
    cost, salt, digest = _parse_hash(hash_)
    return compare_digest(_compute_scrypt_hash(password, salt, cost), digest)


def format_user_entry(name: str, role: Role, password: str) -> str:
    """Return a TOML entry for the users file. Raises ``UsageError`` for an invalid name or a short password."""
    if not _NAME.fullmatch(name):
        raise UsageError("name", "invalid user name", "Use up to 80 lowercase letters, digits and . _ @ -")
    if len(password) < _MIN_PASSWORD_CHARS:
        raise UsageError("password", f"must have at least {_MIN_PASSWORD_CHARS} characters", "Choose a longer password")
    return f'[users."{name}"]\nrole = "{role}"\npassword = "{hash_password(password)}"\n'


def read_users_file(path: Path, environment: Mapping[str, str] = os.environ) -> UserRegistry:
    """Read and validate the console users file, and return a registry of the users that it defines.

    If the file is invalid, this function raises a ``ConfigurationError`` that names the incorrect TOML key.
    """
    table = read_toml(path, "the console users file")
    with prefix_errors(f"{path}: "):
        file = validate_config(_UsersFile, table, environment=environment)
        if not file.users and not file.proxy:
            raise ConfigurationError("no users are defined. Create one: outbox-mail console-user NAME --role operator")
        accounts = {name: (Role(user.role), user.password) for name, user in file.users.items()}
        return UserRegistry(accounts, _build_proxy(file.proxy) if file.proxy else None)


def _read_header(headers: Mapping[str, str], name: str) -> str:
    """Return a header's text. Proxies usually send UTF-8, but the server decodes every header as Latin-1."""
    value = headers.get(name, "")
    try:
        return value.encode("latin-1").decode()
    except UnicodeError:
        return value


def _build_proxy(table: _ProxyConfig) -> AuthProxy:
    networks = [_parse_network(address) for address in table.addresses]
    roles = {role: getattr(table, role) for role in Role}
    if not any(roles.values()):
        raise ConfigurationError(
            'proxy: no group has a role. Assign a role to a group, for example operator = ["mail-operators"]'
        )
    return AuthProxy(networks, table.user_header, table.groups_header, roles)


def _parse_network(address: str) -> ipaddress.IPv4Network | ipaddress.IPv6Network:
    try:
        return ipaddress.ip_network(address)
    except ValueError:
        raise ConfigurationError(
            f"proxy: addresses: {address[:80]!r} is not an IP address or network. "
            "Use a value such as 10.0.0.5 or 10.0.0.0/24"
        ) from None


def _parse_hash(text: str) -> tuple[_ScryptCost, bytes, bytes]:
    """Return the cost, salt and digest of a password hash. Raises ``ValueError`` if the hash is unusable."""
    match = _HASH.fullmatch(text)
    if not match:
        raise ValueError("the text is not a password hash")
    cost = _IMPLIED_COST
    if match[1]:
        cost = _ScryptCost(n=int(match[1]), r=int(match[2]), p=int(match[3]))
    n, r, p = cost
    # RFC 7914 requires n to be a power of two below 2 ** (16 * r).
    if not (1 < n < 2 ** (16 * r) and n.bit_count() == 1 and 0 < 128 * n * r * p <= _MAX_WORK_BYTES):
        raise ValueError("the cost of the password hash is out of range")
    return cost, base64.b64decode(match[4], validate=True), base64.b64decode(match[5], validate=True)


def _is_password_hash(text: str) -> bool:
    try:
        _parse_hash(text)
    except ValueError:
        return False
    return True


def _compute_scrypt_hash(password: str, salt: bytes, cost: _ScryptCost) -> bytes:
    return hashlib.scrypt(
        password.encode("utf-8", "surrogateescape"), salt=salt, maxmem=2 * _MAX_WORK_BYTES, dklen=32, **cost._asdict()
    )


def _encode_base64(data: bytes) -> str:
    return base64.b64encode(data).decode()


class _UserConfig(ConfigTable):
    role: Annotated[ConfigString, build_choice_validator(list(Role))] = Role.VIEWER
    password: Annotated[
        ConfigString,
        build_predicate_validator(
            _is_password_hash, "must be a hash, not plain text. Generate one with outbox-mail console-user"
        ),
    ]


class _ProxyConfig(ConfigTable):
    addresses: ConfigStrings
    user_header: ConfigString
    groups_header: ConfigString
    viewer: ConfigStrings = ()
    support: ConfigStrings = ()
    operator: ConfigStrings = ()


class _UsersFile(ConfigTable):
    users: dict[str, _UserConfig] = Field(default_factory=dict)
    proxy: _ProxyConfig | None = None
