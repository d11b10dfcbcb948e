"""Validates and normalizes the database and broker URLs."""

import re
from typing import Final
from urllib.parse import parse_qs, urlsplit

lazy import psycopg
lazy from psycopg.conninfo import conninfo_to_dict
lazy from psycopg.pq import Conninfo

from outbox_mail.config.broker_url import parse_broker_url
from outbox_mail.config.secret_files import FileSecret

_INTEGER_OPTIONS: Final = re.compile(r"connect_timeout|tcp_user_timeout|keepalives\w*")
_URL_WITH_QUERY: Final = re.compile(r"((?>(?:[^@/]*@)?)[^?]*)\?(.*)")
_SLASH_IN_PASSWORD: Final = re.compile(r"[^/]*:[^/]*/[^?@]*(?:#[^?]*@|@[^?]*[/:])")
"""Matches if the real host follows the first slash. libpq would take part of the password for the host."""
_RENAMED_OPTIONS: Final = {"ssl": "sslmode", "timeout": "connect_timeout"}
_ASYNCPG_OPTIONS: Final = frozenset(
    {"async_fallback", "command_timeout", "prepared_statement_cache_size", "statement_cache_size"}
)
"""Options that tune the application's driver and do not apply to the service's connections."""
_SSL_MODES: Final = ("disable", "allow", "prefer", "require", "verify-ca", "verify-full")
_SSL_FLAGS: Final = {"true": "require", "1": "require", "false": "disable", "0": "disable"}
_ENCODING_HINT: Final = (
    "with special characters in the password percent-encoded (@ is %40, / is %2F, # is %23, % is %25)"
)


def normalize_database_url(url: str) -> str:
    """Convert ``url`` to libpq format by removing any SQLAlchemy driver name and translating asyncpg's options.

    Raises ``ValueError`` if it is invalid. The libpq error is suppressed because it may quote the password.
    """
    if isinstance(url, FileSecret):
        return url.with_parser(normalize_database_url)
    scheme, found, rest = url.strip().partition("://")
    if not found or scheme.partition("+")[0] not in {"postgresql", "postgres"}:
        raise ValueError("must start with postgresql://")
    if _SLASH_IN_PASSWORD.match(rest):
        raise ValueError(f"seems to have a / in its password. Write the URL {_ENCODING_HINT}")
    plain = f"postgresql://{_translate_options(rest)}"
    try:
        parts = conninfo_to_dict(plain)
        valid = "@" not in str(parts.get("host"))[1:] and re.fullmatch("[0-9,]*", str(parts.get("port", "")))
    except psycopg.Error:
        valid = None
    if not valid:
        raise ValueError(
            f"is not a valid URL. Use postgresql://user:password@host:5432/name, {_ENCODING_HINT}, "
            "and only query options that libpq supports"
        )
    for name, value in parts.items():
        if _INTEGER_OPTIONS.fullmatch(name) and not re.fullmatch(r" *[-+]?[0-9]{1,9} *", str(value)):
            raise ValueError(f"has an invalid {name} option. Use a whole number without a unit")
    if parts.get("sslmode", "prefer") not in _SSL_MODES:
        raise ValueError(f"has an invalid ssl or sslmode option. Use one of {', '.join(_SSL_MODES)}")
    return plain


def _translate_options(location: str) -> str:
    """Replace asyncpg's query options with those of libpq. Raises ``ValueError`` for an unknown option."""
    if (found := _URL_WITH_QUERY.fullmatch(location)) is None:
        return location
    address, query = found.groups()
    known = {option.keyword.decode() for option in Conninfo.parse(b"")} | {"requiressl"}
    options: list[str] = []
    for option in filter(None, query.split("&")):
        name, _, value = option.partition("=")
        if name in _RENAMED_OPTIONS:
            if name == "ssl":
                value = _SSL_FLAGS.get(value.lower(), value.lower())
            # The last occurrence wins, so an explicit libpq option takes precedence.
            options.insert(0, f"{_RENAMED_OPTIONS[name]}={value}")
        elif name not in _ASYNCPG_OPTIONS:
            # Do not quote text that could be part of a password with unencoded characters.
            if value and name not in known and name.isidentifier() and "@" not in query and "password=" not in query:
                raise ValueError(f"has the option {name[:40]!r}, which libpq does not support. Remove or correct it")
            options.append(option)
    return f"{address}?{'&'.join(options)}" if options else address


def normalize_broker_url(url: str) -> str:
    """Return the broker URL to pass to Celery. Raises ``ValueError`` if ``url`` is invalid."""
    scheme, parts = url.partition("://")[0].lower(), url.split(";")
    if scheme not in {"redis", "rediss", "sentinel", "redis+socket"}:
        raise ValueError("must start with redis:// or rediss://")
    if len(parts) > 1 and not all(part.startswith("sentinel://") for part in parts):
        raise ValueError("multiple URLs are supported only for Redis Sentinel, so each must start with sentinel://")
    for part in parts if scheme != "redis+socket" else ():
        _validate_redis_url(part)
    parse_broker_url(url)
    return _enable_tls_verification(url)


def _validate_redis_url(url: str) -> None:
    """Raise ``ValueError`` if a Redis URL is invalid. The parser's own error is hidden, as it may quote a password."""
    try:
        parts = urlsplit(url)
        valid = parts.port != 0 and (parts.scheme == "sentinel" or re.fullmatch(r"/?|/[0-9]{1,5}", parts.path))
        # An unencoded # or ? in the password ends the address early.
        if "@" in parts.fragment or "@" in parts.query.partition("=")[0]:
            valid = False
    except ValueError:
        valid = None
    if not valid:
        raise ValueError(f"is not a valid URL. Use redis://:password@host:port/0, {_ENCODING_HINT}")


def _enable_tls_verification(url: str) -> str:
    """Enable certificate verification for a TLS broker URL, because Celery disables it by default."""
    query = urlsplit(url).query
    if not url.lower().startswith("rediss://") or "ssl_cert_reqs" in parse_qs(query):
        return url
    return f"{url.rstrip('?')}{'&' if query else '?'}ssl_cert_reqs=required"
