"""librdkafka's mock cluster, and a gateway that adds the TLS and SASL support that the mock lacks."""

import ctypes
import socket
import socketserver
import ssl
import struct
import threading
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, Final

import confluent_kafka
from confluent_kafka import Consumer, Message, TopicPartition

PRODUCE, SASL_HANDSHAKE, API_VERSIONS, INIT_PRODUCER_ID, SASL_AUTHENTICATE = 0, 17, 18, 22, 36
PARTITIONS: Final = 4


class MockCluster:
    """A cluster on 127.0.0.1 with the topic ``orders``. The Python client has no API for its faults, so use ctypes."""

    def __init__(self, brokers: int = 1) -> None:
        [path] = (Path(confluent_kafka.__file__).parents[1] / "confluent_kafka.libs").glob("librdkafka*")
        self._library = library = ctypes.CDLL(str(path))
        library.rd_kafka_new.restype = library.rd_kafka_conf_new.restype = ctypes.c_void_p
        library.rd_kafka_mock_cluster_new.restype = ctypes.c_void_p
        library.rd_kafka_mock_cluster_bootstraps.restype = ctypes.c_char_p
        errors, size = ctypes.create_string_buffer(512), ctypes.c_size_t(512)
        options = ctypes.c_void_p(library.rd_kafka_conf_new())
        library.rd_kafka_conf_set(options, b"log_level", b"0", errors, size)
        self._handle = ctypes.c_void_p(library.rd_kafka_new(0, options, errors, size))
        self._cluster = ctypes.c_void_p(library.rd_kafka_mock_cluster_new(self._handle, brokers))
        self.addresses = self.call("cluster_bootstraps").decode().split(",")
        self.url = f"kafka://{self.addresses[0]}"
        self.call("topic_create", b"orders", PARTITIONS, 1)

    def call(self, name: str, *arguments: object):
        """Call the C function ``rd_kafka_mock_NAME`` on this cluster."""
        return getattr(self._library, f"rd_kafka_mock_{name}")(self._cluster, *arguments)

    def fail_next(self, request: int, *codes: int) -> None:
        """Answer the next requests of one type with these error codes."""
        self.call(
            "push_request_errors_array", request, ctypes.c_size_t(len(codes)), (ctypes.c_int * len(codes))(*codes)
        )

    def delay_next_acknowledgement(self, seconds: float) -> None:
        """Make the first broker store the next record at once, but acknowledge it late."""
        self.call("broker_push_request_error_rtts", 1, PRODUCE, ctypes.c_size_t(1), 0, int(seconds * 1000))

    def read_records(self) -> list[Message]:
        """Return every record in the topic, in order within each partition."""
        options = {"group.id": "test", "enable.partition.eof": True, "enable.auto.commit": False, "log_level": 0}
        consumer = Consumer({"bootstrap.servers": ",".join(self.addresses), "fetch.wait.max.ms": 10, **options})
        try:
            consumer.list_topics("orders", 60)
            consumer.assign([TopicPartition("orders", number, 0) for number in range(PARTITIONS)])
            records, finished = [], set()
            while len(finished) < PARTITIONS:
                record = consumer.poll(60)
                assert record is not None, "the cluster did not respond"
                if record.error() is None:
                    records.append(record)
                elif record.error().name() == "_PARTITION_EOF":
                    finished.add(record.partition())
            return records
        finally:
            consumer.close()

    def close(self) -> None:
        self.call("cluster_destroy")
        self._library.rd_kafka_destroy(self._handle)


class SecureGateway(socketserver.ThreadingTCPServer):
    """Requires TLS and SASL PLAIN, then forwards requests to a cluster's first broker."""

    daemon_threads = True

    def __init__(self, cluster: MockCluster, tls: ssl.SSLContext, user: str, password: str) -> None:
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        self.port = self.server_address[1]
        self._tls, self._credentials = tls, f"\0{user}\0{password}".encode()
        self._broker = ("127.0.0.1", int(cluster.addresses[0].rpartition(":")[2]))
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()

    def finish_request(self, request: socket.socket, _address: object) -> None:
        with (
            suppress(OSError, struct.error),
            self._tls.wrap_socket(request, server_side=True) as client,
            socket.create_connection(self._broker) as broker,
            client.makefile("rb") as requests,
            broker.makefile("rb") as responses,
        ):
            authenticated = False
            while frame := _read_frame(requests):
                kind, version = struct.unpack_from(">hh", frame)
                if kind == SASL_HANDSHAKE:
                    response = frame[4:8] + struct.pack(">hih5s", 0, 1, 5, b"PLAIN")
                elif kind == SASL_AUTHENTICATE:
                    authenticated = frame.endswith(self._credentials)
                    response = frame[4:8] + struct.pack(">hh6si", 0 if authenticated else 58, 6, b"denied", 0)
                elif kind == API_VERSIONS or authenticated:
                    _write_frame(broker, frame)
                    # Advertise the gateway instead of the broker. Both host names have the same length.
                    response = _read_frame(responses).replace(
                        b"127.0.0.1" + self._broker[1].to_bytes(4), b"localhost" + self.port.to_bytes(4)
                    )
                    if kind == API_VERSIONS and response[4:6] == b"\0\0":
                        response = _advertise_sasl(response, version)
                else:
                    return
                _write_frame(client, response)


def _advertise_sasl(response: bytes, version: int) -> bytes:
    """Add the two SASL request types to an ApiVersions response."""
    entries = [struct.pack(">hhh", SASL_HANDSHAKE, 0, 1), struct.pack(">hhh", SASL_AUTHENTICATE, 0, 0)]
    if version >= 3:
        return response[:6] + bytes([response[6] + 2]) + b"\0".join(entries) + b"\0" + response[7:]
    return response[:6] + (int.from_bytes(response[6:10]) + 2).to_bytes(4) + b"".join(entries) + response[10:]


def _read_frame(stream: BinaryIO) -> bytes:
    return stream.read(struct.unpack(">i", stream.read(4))[0])


def _write_frame(connection: socket.socket, frame: bytes) -> None:
    connection.sendall(len(frame).to_bytes(4) + frame)
