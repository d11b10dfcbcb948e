"""Check that the Redis broker supports what the relay and workers do, without changing any data."""

import re
import uuid
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from typing import Any, Final
from urllib.parse import SplitResult, parse_qsl, unquote, urlsplit

import redis

from outbox_mail.config.broker_url import CLUSTER_PROBLEM, parse_broker_url
from outbox_mail.constants import BROKER_MARK_KEY, EVENT_QUEUES, QUEUES, UNACKED_KEY, UPKEEP_QUEUE
from outbox_mail.operations.doctor.broker_limits import ConnectionUsage
from outbox_mail.settings import Settings

_QUEUES: Final = (*QUEUES.values(), UPKEEP_QUEUE)
_WRITES: Final = (*(("LPUSH", queue, "") for queue in _QUEUES), ("SET", BROKER_MARK_KEY, ""))
"""The Redis write commands that the relay and Celery beat need to be able to run."""
_KEY_TYPES: Final = {
    **dict.fromkeys(_QUEUES, "list"),
    UNACKED_KEY: "hash",
    f"{UNACKED_KEY}_index": "zset",
    f"_kombu.binding.{UPKEEP_QUEUE}": "set",
}
"""The expected Redis types of the queues and of Celery's bookkeeping keys."""
_OWN_BINDINGS: Final = frozenset(
    f"_kombu.binding.{name}"
    for name in (*_QUEUES, *EVENT_QUEUES.values(), "celeryev", "celery.pidbox", "reply.celery.pidbox")
)
_DEFAULT_BINDING: Final = "_kombu.binding.celery"
_MAX_SCANS: Final = 100


class CommandRefusedError(ValueError):
    """Raised when Redis rejects a command. ``code`` is the Redis error code, such as ``READONLY``."""

    def __init__(self, command: str, response: str) -> None:
        super().__init__(f"{command} was rejected: {response[:200]}")
        self.command, self.response = command, response
        self.code = response.partition(" ")[0]


class WorkerCommandRefusedError(CommandRefusedError):
    """Raised when Redis accepts tasks but rejects a command that workers need."""


class ClusterNotSupportedError(ValueError):
    """Raised when the broker is a Redis Cluster node, which is not supported."""


def probe_broker(
    url: str, timeout_seconds: float, *, master_name: str = "", sentinel_password: str = "", remote_control: bool = True
) -> str | None:
    """Verify that relays and workers can use the Redis broker, and return its ``maxmemory-policy``, if readable.

    Raises ``OSError`` on a connection failure or timeout, ``CommandRefusedError`` if Redis rejects a command, and
    ``ValueError`` if the server is not Redis or is a cluster node.
    """
    with _open_broker(url, timeout_seconds, master_name, sentinel_password) as connection:
        try:
            # CONFIG GET would need a permission that also reveals passwords.
            memory = str(_execute_command(connection, "INFO", "memory"))
        except CommandRefusedError:
            memory = ""
        _validate_redis_key_types(connection)
        # Redis rejects an impossible write (replica, full memory, failed snapshot, ACL) as soon as it is queued.
        # Disconnecting without EXEC therefore tests the real commands without running them.
        _execute_command(connection, "MULTI")
        for write in _WRITES:
            _execute_command(connection, *write)
        if remote_control:
            with _mark_as_worker_commands():
                # This is only queued too, because Flower would receive it.
                _execute_command(connection, "PUBLISH", f"/{connection.db}.celeryev/worker.heartbeat", "")
    with _open_broker(url, timeout_seconds, master_name, sentinel_password) as connection, _mark_as_worker_commands():
        _try_worker_commands(connection)
        if remote_control:
            _execute_command(connection, "PSUBSCRIBE", f"/{connection.db}.celery.pidbox")
    policy = re.search(r"^maxmemory_policy:(\S+)", memory, re.MULTILINE)
    return policy[1] if policy else None


def _try_worker_commands(connection: redis.Connection) -> None:
    """Run the commands of a worker on scratch keys, which are removed in the transaction that creates them."""
    prefix = f"{UPKEEP_QUEUE}.doctor.{uuid.uuid4().hex}"
    keys = [f"{prefix}.{number}" for number in range(5)]
    queue, table, index, members, text = keys
    # A sharded service rejects several keys in one command, even if it does not report cluster mode.
    _execute_command(connection, "BRPOP", *keys, "0.01")
    script = _execute_command(connection, "SCRIPT", "LOAD", "redis.call('TIME') return redis.call('PTTL', KEYS[1])")
    _execute_command(connection, "EVALSHA", str(script), str(len(keys)), *keys)
    _execute_command(connection, "WATCH", table)
    commands: list[tuple[str, ...]] = [
        ("LPUSH", queue, "x"),
        ("RPUSH", queue, "x"),
        ("LLEN", queue),
        ("EXISTS", queue),
        ("HSET", table, "x", "x"),
        ("HGET", table, "x"),
        ("HDEL", table, "x"),
        ("ZADD", index, "0", "x"),
        ("ZCARD", index),
        ("ZREM", index, "x"),
        ("ZREMRANGEBYSCORE", index, "0", "0"),
        ("SADD", members, "x"),
        ("SMEMBERS", members),
        ("SREM", members, "x"),
        ("SET", text, "x", "NX", "PX", "60000"),
        ("GET", text),
        ("EXPIRE", text, "60"),
    ]
    commands += [("DEL", key) for key in keys]
    _execute_command(connection, "MULTI")
    for command in commands:
        _execute_command(connection, *command)
    results = _execute_command(connection, "EXEC")
    if not isinstance(results, list):
        return
    for command, result in zip(commands, results, strict=False):
        if isinstance(result, redis.RedisError):
            raise CommandRefusedError(command[0], str(result))


@contextmanager
def _mark_as_worker_commands() -> Iterator[None]:
    try:
        yield
    except CommandRefusedError as error:
        raise WorkerCommandRefusedError(error.command, error.response) from None


def read_connection_usage(url: str, settings: Settings) -> ConnectionUsage | None:
    """Return the server's other clients and its limit on them, or None if it does not report both."""
    with _open_configured_broker(url, settings) as connection:
        try:
            clients = str(_execute_command(connection, "INFO", "clients"))
            fields = dict(re.findall(r"^(\w+):([0-9]+)\s*$", clients, re.MULTILINE))
            # Managed plans disable CONFIG, but older versions of Redis do not report the limit in INFO.
            if "maxclients" not in fields:
                response = _execute_command(connection, "CONFIG", "GET", "maxclients")
                if isinstance(response, list) and len(response) == 2:
                    fields["maxclients"] = response[1]
        except CommandRefusedError:
            return None
    if not fields.keys() >= {"connected_clients", "maxclients"}:
        return None
    return ConnectionUsage(used=int(fields["connected_clients"]) - 1, limit=int(fields["maxclients"]))


def find_foreign_binding(url: str, settings: Settings) -> str | None:
    """Return a key that shows that another Celery app has declared a queue in the broker's database, or None."""
    with _open_configured_broker(url, settings) as connection:
        # This finds most apps even if the database is too large to scan, or if SCAN is not allowed.
        if _execute_command(connection, "TYPE", _DEFAULT_BINDING) == "set":
            return _DEFAULT_BINDING
        cursor = "0"
        for _ in range(_MAX_SCANS):
            page: Any = _execute_command(connection, "SCAN", cursor, "MATCH", "_kombu.binding.*", "COUNT", "1000")
            cursor, keys = page
            foreign = set(keys) - _OWN_BINDINGS
            if foreign:
                return str(min(foreign))
            if cursor == "0":
                break
    return None


def _open_configured_broker(url: str, settings: Settings) -> AbstractContextManager[redis.Connection]:
    password = settings.broker_sentinel_password.get_secret_value() if settings.broker_sentinel_password else ""
    return _open_broker(url, settings.broker_timeout_seconds, settings.broker_master_name, password)


@contextmanager
def _open_broker(
    url: str, timeout_seconds: float, master_name: str, sentinel_password: str
) -> Iterator[redis.Connection]:
    """Yield an authenticated connection to the broker's database."""
    broker = parse_broker_url(url)
    parts = urlsplit(broker.address.partition(";")[0])
    if parts.scheme == "sentinel":
        host, port = _discover_master(url, timeout_seconds, master_name, sentinel_password)
        credentials = parts.netloc.rpartition("@")[0]
        if ":" in host:
            host = f"[{host}]"
        parts = parts._replace(scheme="redis", netloc=f"{credentials}@{host}:{port}")
    timeouts = {name: value for name, value in broker.connection_options.items() if name.endswith("_timeout")}
    with _connect_to_redis(parts, timeout_seconds, timeouts | broker.tls_options) as connection:
        # AUTH and SELECT are explicit, so that an error names the step that failed.
        if parts.password and parts.username:
            _execute_command(connection, "AUTH", unquote(parts.username), unquote(parts.password))
        elif parts.password:
            _execute_command(connection, "AUTH", unquote(parts.password))
        if _execute_command(connection, "PING") != "PONG":
            raise ValueError("the server is not Redis (invalid response to PING). Check the host and port")
        if _is_cluster_node(connection):
            raise ClusterNotSupportedError(CLUSTER_PROBLEM)
        database = _parse_database_number(parts)
        if database not in {"", "0"}:
            _execute_command(connection, "SELECT", database)
            connection.db = int(database)
        yield connection


def _is_cluster_node(connection: redis.Connection) -> bool:
    try:
        # Unlike INFO, HELLO needs no ACL permission.
        response = _execute_command(connection, "HELLO")
    except CommandRefusedError:
        return False
    return isinstance(response, list) and "cluster" in response


def _validate_redis_key_types(connection: redis.Connection) -> None:
    """Raise ``CommandRefusedError`` if a Redis key that Celery uses has the wrong data type.

    Celery cannot write to such a key, so no email would be delivered.
    """
    for key, expected in _KEY_TYPES.items():
        try:
            actual = _execute_command(connection, "TYPE", key)
        except CommandRefusedError:
            return  # Not every user is allowed to run TYPE.
        if actual not in ("none", expected):
            raise CommandRefusedError(
                f"writing to {key}", f"WRONGTYPE the key has the type {actual}, but Celery requires the type {expected}"
            )


def _parse_database_number(parts: SplitResult) -> str:
    """Return the Redis database number from a Celery broker URL, or an empty string if the URL has none.

    The number is normally the URL's path. For a Unix socket URL, it is the ``virtual_host`` query parameter.
    """
    if parts.scheme == "redis+socket":
        return dict(parse_qsl(parts.query)).get("virtual_host", "")
    return unquote(parts.path).strip("/")


def _discover_master(url: str, timeout_seconds: float, name: str, password: str) -> list[str]:
    """Ask each Redis Sentinel in the URL for the master's address, and return the first host and port found.

    The ``password`` argument is used to log in to the Sentinels, because the password in the URL is for the master.
    """
    errors: list[OSError | ValueError] = []
    for server in map(urlsplit, url.split(";")):
        try:
            with _connect_to_redis(server, timeout_seconds, {}) as connection:
                if password:
                    _execute_command(connection, "AUTH", password)
                address = _execute_command(connection, "SENTINEL", "GET-MASTER-ADDR-BY-NAME", name)
        except (OSError, ValueError) as error:
            errors.append(error)
            continue
        if isinstance(address, list) and len(address) == 2:
            return address
        errors.append(ValueError(f"Sentinel has no master named {name!r}. Set OUTBOX_MAIL_BROKER_MASTER_NAME"))
    # One Sentinel's error response is more informative than another's connection failure.
    raise next((error for error in errors if isinstance(error, ValueError)), errors[0])


@contextmanager
def _connect_to_redis(
    parts: SplitResult, timeout_seconds: float, url_options: Mapping[str, Any]
) -> Iterator[redis.Connection]:
    """Yield a Redis connection for a Celery broker URL, and close the connection on exit.

    The connection is opened on first use and never retries.
    """
    options: dict[str, Any] = {
        "socket_timeout": timeout_seconds,
        "socket_connect_timeout": timeout_seconds,
        "decode_responses": True,
        "encoding_errors": "replace",
        # Skip HELLO, which would be sent before AUTH.
        "protocol": 2,
        **url_options,
    }
    connection_class: Any = redis.Connection
    if parts.scheme == "redis+socket":
        connection_class = redis.UnixDomainSocketConnection
        options["path"] = unquote(parts.path)
    else:
        options["host"] = parts.hostname or "127.0.0.1"
        default_port = 26379 if parts.scheme == "sentinel" else 6379
        options["port"] = parts.port or default_port
    if "ssl_cert_reqs" in options:
        connection_class = redis.SSLConnection
    connection = connection_class(**options)
    # Skip CLIENT SETINFO for the same reason. The arguments that disable it differ between redis-py versions.
    vars(connection).update(driver_info=None, lib_name=None, lib_version=None)
    try:
        yield connection
    finally:
        connection.disconnect()


def _execute_command(connection: redis.Connection, command: str, *arguments: str) -> object:
    """Run a Redis command and return the response.

    Raises ``OSError`` if the connection fails, ``CommandRefusedError`` if Redis rejects the command, and
    ``ValueError`` if the server is not Redis.
    """
    try:
        connection.send_command(command, *arguments)  # type: ignore[no-untyped-call]
        return connection.read_response()
    except redis.InvalidResponse, ValueError:
        raise ValueError(f"the server is not Redis (invalid response to {command}). Check the host and port") from None
    except redis.RedisError as error:
        code = error.status_code
        if not code and not isinstance(error, redis.ResponseError):
            raise OSError(str(error)) from error
        # redis-py removes the error codes that it recognises from the message.
        prefix = f"{code} " if code else ""
        raise CommandRefusedError(command, prefix + str(error).removeprefix(prefix)) from None
