"""Decides whether a server rejected a send because of its connection limit or its per-connection message limit."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto
from typing import Final

MAX_RECONNECTS: Final = 3
"""The maximum number of consecutive reconnects per send.

More than one reconnect is needed only if the server refuses new connections, so that the pool has to supply another
used connection.
"""


class ConnectionAction(Enum):
    """What to do after a server rejects a connection or a message.

    Only ``REPORT`` treats the rejection as a delivery failure. The other actions count no attempt.
    """

    RECONNECT = auto()
    """Repeat the rejected part of the send on a new connection."""
    REDUCE_CONNECTIONS = auto()
    """Limit the provider's threads to the number of open connections, and send the message when one is free."""
    REPORT = auto()


class ConnectionState(Enum):
    """The state of a connection when the server rejected a request: still opening, newly opened or reused."""

    HANDSHAKE = auto()
    FRESH = auto()
    REUSED = auto()


@dataclass(frozen=True, slots=True)
class Rejection:
    """The details of a server's rejection that determine whether the client should reconnect."""

    state: ConnectionState
    names_connection_limit: bool = False
    """Whether the response text matches a known error for too many connections."""
    has_other_cause: bool = False
    """Whether the response names a cause unrelated to the connection, such as a bad recipient or password."""
    others_connected: bool = False
    """Whether another connection of this process has completed its handshake."""
    seen_on_fresh_connection: bool = False
    """Whether a new connection recently received the same response."""
    reconnects: int = 0
    """The number of times this send has reconnected in a row."""


def decide_connection_action(rejection: Rejection) -> ConnectionAction:
    """Decide whether to reconnect, use fewer connections or report a failure after a server's rejection."""
    if rejection.has_other_cause:
        return ConnectionAction.REPORT
    may_be_session_limit = rejection.state is ConnectionState.REUSED and not rejection.seen_on_fresh_connection
    if may_be_session_limit and rejection.reconnects < MAX_RECONNECTS:
        return ConnectionAction.RECONNECT
    # A message can cause any reply after the handshake, so wording alone must not take the last connection away.
    signs = (rejection.state is ConnectionState.HANDSHAKE, rejection.names_connection_limit, rejection.others_connected)
    if sum(signs) >= 2:
        return ConnectionAction.REDUCE_CONNECTIONS
    return ConnectionAction.REPORT
