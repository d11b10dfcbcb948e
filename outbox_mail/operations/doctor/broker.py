"""A few words of the Redis protocol, so that the library needs no broker client to see whether one answers.

RESP: https://redis.io/docs/latest/develop/reference/protocol-spec/
"""

from __future__ import annotations

import re
import socket
import ssl
from collections.abc import Mapping
from io import BufferedRWPair
from typing import Any, Final, TypeAlias
from urllib.parse import SplitResult, parse_qsl, unquote, urlsplit

from outbox_mail.constants import BROKER_MARK_KEY, QUEUES, UPKEEP_QUEUE

_MAX_LINE_BYTES: Final = 16_384
_MAX_ITEMS: Final = 16
_WRITES: Final = (*(("LPUSH", queue, "") for queue in (*QUEUES.values(), UPKEEP_QUEUE)), ("SET", BROKER_MARK_KEY, ""))
"""What relay and beat write."""
_KINDS: Final = {
    **dict.fromkeys((*QUEUES.values(), UPKEEP_QUEUE), "list"),
    "unacked": "hash",
    "unacked_index": "zset",
    f"_kombu.binding.{UPKEEP_QUEUE}": "set",
}
"""What the queues are, and what Celery keeps beside them."""

_Stream: TypeAlias = "BufferedRWPair[Any, Any]"


class CommandRefusedError(ValueError):
    """Redis answered with an error; ``code`` is its first word, such as ``READONLY``."""

    def __init__(self, command: str, answer: str) -> None:
        super().__init__(f"{command} was refused: {answer[:200]}")
        self.code = answer.partition(" ")[0]


def ask_broker(url: str, timeout_seconds: float, *, master_name: str = "", sentinel_password: str = "") -> str | None:
    """Log in, see whether tasks would be taken, and return the eviction policy, None when it may not be asked.

    Nothing is written. Behind Sentinels, ``sentinel://…;sentinel://…``, it is the master's that they call
    ``master_name``. ``timeout_seconds`` bounds connecting and each answer. Raises ``OSError`` when nobody answers,
    ``CommandRefusedError`` for a refusal, ``ValueError`` for an answer that is not Redis'; no text holds a secret.
    """
    parts = urlsplit(url.partition(";")[0])
    if parts.scheme == "sentinel":
        host, port = _master(url, timeout_seconds, master_name, sentinel_password)
        login = parts.netloc.rpartition("@")[0]
        parts = parts._replace(
            # What the URL says of TLS is for the master alone.
            scheme="rediss" if "ssl_" in parts.query else "redis",
            netloc=f"{login}@[{host}]:{port}" if ":" in host else f"{login}@{host}:{port}",
        )
    with _connect(parts, timeout_seconds) as connection, connection.makefile("rwb") as stream:
        if parts.password:
            user = [unquote(parts.username)] if parts.username else []
            _call(stream, "AUTH", *user, unquote(parts.password))
        _call(stream, "PING")
        if (database := _database(parts)) not in {"", "0"}:
            _call(stream, "SELECT", database)
        try:
            # CONFIG GET would need a right that also shows passwords.
            memory = str(_call(stream, "INFO", "memory"))
        except CommandRefusedError:
            memory = ""
        _require_kinds(stream)
        # Redis refuses what it can't write when that is queued already: a replica, full memory, failed snapshots, an
        # ACL. So the very commands can be tried, and none is ever run: it forgets them when we hang up.
        _call(stream, "MULTI")
        for write in _WRITES:
            _call(stream, *write)
    policy = re.search(r"^maxmemory_policy:(\S+)", memory, re.MULTILINE)
    return policy[1] if policy else None


def _require_kinds(stream: _Stream) -> None:
    """Raise ``CommandRefusedError`` when something else stands in a queue's place: it keeps all mail back."""
    for key, kind in _KINDS.items():
        try:
            found = _call(stream, "TYPE", key)
        except CommandRefusedError:
            return  # Not every user may ask.
        if found not in {"none", kind}:
            raise CommandRefusedError(f"writing to {key}", f"WRONGTYPE it holds a {found} and no {kind}")


def _database(parts: SplitResult) -> str:
    """Its number as the broker's own client reads it, for which the path of a socket is no database."""
    if parts.scheme == "redis+socket":
        return dict(parse_qsl(parts.query)).get("virtual_host", "")
    return unquote(parts.path).strip("/")


def _master(url: str, timeout_seconds: float, name: str, password: str) -> list[str]:
    """Host and port, by the first Sentinel that knows it. The URL's password is the master's, not theirs."""
    problems: list[OSError | ValueError] = []
    for sentinel in map(urlsplit, url.split(";")):
        try:
            with _connect(sentinel, timeout_seconds) as connection, connection.makefile("rwb") as stream:
                if password:
                    _call(stream, "AUTH", password)
                answer = _call(stream, "SENTINEL", "GET-MASTER-ADDR-BY-NAME", name)
        except (OSError, ValueError) as error:
            problems.append(error)
            continue
        if isinstance(answer, list) and len(answer) == 2:
            return answer
        problems.append(ValueError(f"a Sentinel knows no master {name!r}. Set OUTBOX_MAIL_BROKER_MASTER_NAME"))
    # What a Sentinel said tells more than that another is away.
    raise next((problem for problem in problems if isinstance(problem, ValueError)), problems[0])


def _connect(parts: SplitResult, timeout_seconds: float) -> socket.socket:
    if parts.scheme == "redis+socket":
        connection = socket.socket(socket.AF_UNIX)
        connection.settimeout(timeout_seconds)
        connection.connect(unquote(parts.path))
        return connection
    host = parts.hostname or "127.0.0.1"
    port = parts.port or (26379 if parts.scheme == "sentinel" else 6379)
    connection = socket.create_connection((host, port), timeout=timeout_seconds)
    if parts.scheme != "rediss":
        return connection
    return _tls(dict(parse_qsl(parts.query))).wrap_socket(connection, server_hostname=host)


def _tls(given: Mapping[str, str]) -> ssl.SSLContext:
    """What the URL says of TLS, as the broker's own client reads it."""
    context = ssl.create_default_context()
    context.check_hostname = given.get("ssl_check_hostname", "").lower() != "false"
    if given.get("ssl_cert_reqs", "").lower().removeprefix("cert_") == "none":
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    if authority := given.get("ssl_ca_certs"):
        context.load_verify_locations(authority)
    if certificate := given.get("ssl_certfile"):
        context.load_cert_chain(certificate, given.get("ssl_keyfile"))
    return context


def _call(stream: _Stream, *words: str) -> str | list[str]:
    encoded = [word.encode() for word in words]
    stream.write(b"*%d\r\n" % len(encoded) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in encoded))
    stream.flush()
    return _answer(stream, words[0])


def _answer(stream: _Stream, asked: str) -> str | list[str]:
    line = stream.readline(_MAX_LINE_BYTES)
    if not line.endswith(b"\r\n"):
        raise ValueError(f"no Redis answers there (to {asked})")
    kind, rest = line[:1], line[1:-2].decode("utf-8", "replace")
    if kind == b"+":
        return rest
    if kind == b"-":
        raise CommandRefusedError(asked, rest)
    if line == b"*-1\r\n":
        return []
    size = int(rest) if re.fullmatch("[0-9]{1,6}", rest) else -1
    if kind == b"$" and 0 <= size < _MAX_LINE_BYTES:
        return stream.read(size + 2)[:-2].decode("utf-8", "replace")
    if kind == b"*" and 0 <= size <= _MAX_ITEMS:
        return [str(_answer(stream, asked)) for _ in range(size)]
    raise ValueError(f"no Redis answers there (to {asked})")
