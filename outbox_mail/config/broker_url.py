"""Parse the query options of the broker URL, so that every process applies them in the same way."""

import re
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final
from urllib.parse import parse_qsl, urlencode

CLUSTER_PROBLEM: Final = "Redis Cluster is not supported"
CLUSTER_ADVICE: Final = "Set OUTBOX_MAIL_BROKER_URL to a Redis server with cluster mode disabled, or to Redis Sentinel"

_CONNECTION_ADVICE: Final = {
    "certificate is not valid for": (
        "The Redis certificate is for another host. Use that host name in the broker URL, or add "
        "ssl_check_hostname=false to its query"
    ),
    "certificate has expired": "The Redis certificate has expired. Renew it, and check the system clock",
    "certificate verify failed": (
        "The Redis certificate is not trusted. Add ssl_ca_certs=/path/to/ca.pem to the query of the broker URL. "
        "If your provider publishes no CA certificate, as on Heroku, add ssl_cert_reqs=none to skip verification"
    ),
    "certificate required": "Redis requires a client certificate. Add ssl_certfile and ssl_keyfile to the broker URL",
    "wrong.version.number": "This Redis port does not use TLS. In the broker URL, use redis:// or the TLS port",
    "no such file": "Check the paths in the broker URL: ssl_ca_certs, ssl_certfile, ssl_keyfile or the Unix socket",
    "max number of clients": (
        "Redis has reached its connection limit. Raise maxclients, choose a larger plan or run fewer worker processes"
    ),
    "invalid username-password|invalid password|authentication required|already authenticated|without any password": (
        "Correct the user name and password in the broker URL, and percent-encode any special characters"
    ),
    "closed by server|reset by peer|eof occurred": (
        "Redis closed the connection. If it requires TLS, use rediss:// in the broker URL. "
        "Otherwise check whether it is restarting or has reached its connection limit"
    ),
    "timeout connecting": (
        "Check the host and port in the broker URL, and the firewall. If the port does not use TLS, use redis://"
    ),
}
"""Maps patterns in the errors of Redis, redis-py and OpenSSL to a remedy. The first match applies."""

_MAX_SECONDS: Final = 86_400


@dataclass(frozen=True, slots=True)
class BrokerUrl:
    """A broker URL, split into the parts that Celery configures separately."""

    address: str = field(repr=False)
    """The URL without its connection and TLS options."""
    connection_options: dict[str, Any]
    """Arguments for redis-py, which are also valid in Celery's ``broker_transport_options``."""
    tls_options: dict[str, Any] = field(repr=False)
    """The ``ssl_*`` arguments for redis-py. Empty if TLS is not used."""


def _parse_seconds(text: str) -> float:
    if not re.fullmatch(r"[0-9]*\.?[0-9]+", text) or not 0 < float(text) <= _MAX_SECONDS:
        raise ValueError(f"a number of seconds above 0 and at most {_MAX_SECONDS}")
    return float(text)


def _parse_boolean(text: str) -> bool:
    if text.lower() in {"true", "yes", "on", "1"}:
        return True
    if text.lower() in {"false", "no", "off", "0"}:
        return False
    raise ValueError("true or false")


def _parse_client_name(text: str) -> str:
    if not re.fullmatch(r"[!-~]+", text):
        raise ValueError("ASCII text without spaces")
    return text


def _parse_verification_mode(text: str) -> str:
    mode = text.lower().removeprefix("cert_")
    if mode not in {"required", "optional", "none"}:
        raise ValueError("required, optional or none")
    return mode


_PARSERS: Final[dict[str, Callable[[str], Any]]] = {
    "socket_timeout": _parse_seconds,
    "socket_connect_timeout": _parse_seconds,
    "connect_timeout": _parse_seconds,
    "socket_keepalive": _parse_boolean,
    "health_check_interval": _parse_seconds,
    "client_name": _parse_client_name,
    "ssl": _parse_boolean,
    "ssl_cert_reqs": _parse_verification_mode,
    "ssl_check_hostname": _parse_boolean,
    **dict.fromkeys(
        ("ssl_ca_certs", "ssl_ca_path", "ssl_ca_data", "ssl_certfile", "ssl_keyfile", "ssl_password", "ssl_ciphers"),
        str,
    ),
}
_KOMBU_OPTIONS: Final = frozenset({"virtual_host", "userid", "password", "credential_provider", "heartbeat"})
"""The options that kombu reads from the URL itself."""


def parse_broker_url(url: str) -> BrokerUrl:
    """Split a broker URL into its address and options.

    If there are several Sentinel addresses, an option on one address applies to all of them.

    Raises ``ValueError`` for an unsupported or invalid option, without quoting its value.
    """
    addresses: list[str] = []
    options: dict[str, Any] = {}
    for part in url.split(";"):
        address, pairs = _split_options(part)
        addresses.append(address)
        options |= {name: _parse_option(name, text) for name, text in pairs}
    if "connect_timeout" in options:
        options.setdefault("socket_connect_timeout", options.pop("connect_timeout"))
    tls = {name: options.pop(name) for name in list(options) if name.startswith("ssl_")}
    if options.pop("ssl", False) or tls or url.lower().startswith("rediss://"):
        if url.lower().startswith("redis+socket://"):
            raise ValueError("has TLS options, which do not apply to a Unix socket. Remove them")
        verifies = tls.setdefault("ssl_cert_reqs", "required") != "none"
        tls["ssl_check_hostname"] = verifies and tls.get("ssl_check_hostname", True)
    return BrokerUrl(";".join(addresses), options, tls)


def _split_options(url: str) -> tuple[str, list[tuple[str, str]]]:
    """Return one address with only the options that kombu reads, and the names and values of the other options."""
    address, _, query = url.partition("?")
    kombu_options, other_options = [], []
    for name, text in parse_qsl(query, keep_blank_values=True):
        if name in _KOMBU_OPTIONS:
            kombu_options.append((name, text))
        elif text or name not in _PARSERS:
            other_options.append((name, text))
    if kombu_options:
        address += f"?{urlencode(kombu_options)}"
    return address, other_options


def find_connection_advice(error: BaseException) -> str:
    """Return the remedy for a failure to connect to Redis, or an empty string if the cause is not recognised."""
    # redis-py and kombu raise one exception class for all of these causes.
    for pattern, advice in _CONNECTION_ADVICE.items():
        if re.search(pattern, str(error), re.IGNORECASE):
            return advice
    return ""


def _parse_option(name: str, text: str) -> Any:
    if name not in _PARSERS:
        # After an unencoded "?" in a password, the name would be a part of that password.
        shown = f" {name}" if re.fullmatch(r"[A-Za-z_]{1,40}", name) and "@" not in text else ""
        raise ValueError(f"has the unsupported option{shown}. Remove it, or use one of {', '.join(_PARSERS)}")
    try:
        return _PARSERS[name](text)
    except ValueError as error:
        raise ValueError(f"has the option {name}, which must be {error}") from None
