"""The kombu transports that ``celeryconfig`` selects for every process that uses the broker.

They rely on undocumented APIs: kombu's ``Channel.conn_or_acquire``, ``Channel._create_client`` and
``SentinelChannel._sentinel_managed_pool``, and redis-py's ``Connection._connect`` and ``SentinelConnectionPool.proxy``.
"""

# mypy: allow-untyped-calls

import logging
import socket
from functools import cache
from typing import Any

import redis
from kombu.exceptions import KombuError
from kombu.transport import redis as kombu_redis
from redis.sentinel import SentinelManagedConnection

from outbox_mail.config.broker_url import CLUSTER_ADVICE, CLUSTER_PROBLEM, find_connection_advice

from .sentinel import get_master_watcher

_log = logging.getLogger(__name__)


class RedisClusterError(KombuError):
    """Raised when the broker is a Redis Cluster, which is not supported.

    Celery does not treat this as a connection error, so the worker exits instead of reconnecting.
    """


class _Channel(kombu_redis.Channel):
    """A channel that opens a second connection only if it consumes, and explains why it cannot connect."""

    _is_open = False

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        try:
            super().__init__(*args, **kwargs)
        except (redis.RedisError, OSError) as error:
            advice = find_connection_advice(error)
            if advice:
                _log_advice_once(advice)
            raise
        self._is_open = True
        self.client = self._create_client(asynchronous=True)

    def _create_client(self, asynchronous: bool = False) -> Any:
        # kombu sends its first PING through the pool for consuming, where the connection would then stay idle.
        return super()._create_client(asynchronous and self._is_open)


@cache
def _log_advice_once(advice: str) -> None:
    _log.warning("broker_connection_failed", extra={"advice": advice})


class RedisTransport(kombu_redis.Transport):
    """The Redis transport, with the additional transport option ``reject_cluster``."""

    Channel = _Channel
    client: Any

    def create_channel(self, connection: Any) -> Any:
        """Open a channel. Raises ``RedisClusterError`` if the server is a cluster node."""
        # An event consumer may use its application's own Celery broker in this process.
        if not self.client.transport_options.get("reject_cluster"):
            return super().create_channel(connection)
        try:
            channel = super().create_channel(connection)
        except redis.ResponseError:
            # A cluster has only database 0, and Valkey's error for any other does not mention cluster mode.
            options = self.client.transport_options | {"reject_cluster": False}
            with self.client.clone(virtual_host="0", transport_options=options) as probe:
                if not _is_cluster_node(probe.channel()):
                    raise
        else:
            if not _is_cluster_node(channel):
                return channel
            channel.close()
        message = f"{CLUSTER_PROBLEM}. {CLUSTER_ADVICE}"
        _log.error("broker_unsupported", extra={"advice": message})
        raise RedisClusterError(message)


def _is_cluster_node(channel: Any) -> bool:
    try:
        # Unlike INFO, HELLO needs no ACL permission.
        with channel.conn_or_acquire() as client:
            response = client.execute_command("HELLO")
    except redis.ResponseError:
        return False
    if isinstance(response, dict):
        response = list(response.values())
    return isinstance(response, list) and b"cluster" in response


class _WatchedConnection(SentinelManagedConnection):
    def _connect(self) -> socket.socket:
        # redis-py can reopen a connection without looking up the master again.
        self.host, self.port = address = self.connection_pool.get_master_address()
        connected: socket.socket = super()._connect()
        self.connection_pool.sentinel_manager.track_socket(connected, address)
        return connected


class _WatchedTlsConnection(_WatchedConnection, kombu_redis.SentinelManagedSSLConnection):
    pass


class _WatchedChannel(_Channel, kombu_redis.SentinelChannel):
    master_name: str
    connection_class = _WatchedConnection
    connection_class_ssl = _WatchedTlsConnection

    def _sentinel_managed_pool(self, asynchronous: bool = False) -> Any:
        pool = super()._sentinel_managed_pool(asynchronous)
        manager = pool.sentinel_manager
        nodes = [each.get_connection_kwargs() for each in manager.sentinels]
        addresses = tuple(dict.fromkeys((node["host"], node["port"]) for node in nodes))
        pool.proxy.sentinel_manager = get_master_watcher(addresses, self.master_name, manager.sentinel_kwargs)
        return pool


class SentinelTransport(kombu_redis.SentinelTransport):
    """A Redis Sentinel transport that closes its connections to the old master after a failover."""

    Channel = _WatchedChannel
