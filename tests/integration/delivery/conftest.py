"""The shared fixtures that the tests in this folder use."""

from tests.support.fixtures.delivery import (
    RELEASED,
    SENT_AT_ONCE,
    UNCLAIMED,
    MessageState,
    connect_store,
    folder,
    harness,
    smtp_server,
    start,
)

__all__ = [
    "RELEASED",
    "SENT_AT_ONCE",
    "UNCLAIMED",
    "MessageState",
    "connect_store",
    "folder",
    "harness",
    "smtp_server",
    "start",
]
