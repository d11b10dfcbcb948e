"""Configures the address, port and task columns of Flower (the Celery dashboard)."""

import os
import sys
from typing import Any, Final

from outbox_mail.config.environment import is_kubernetes_service_link
from outbox_mail.net.tcp import is_loopback

_LOOPBACK: Final = "127.0.0.1"


def unset_kubernetes_flower_port() -> None:
    """Unset the ``FLOWER_PORT=tcp://...`` variable that Kubernetes injects for a Service named ``flower``.

    Flower would crash when it parsed the value as a number. The other injected variables match no Flower option.
    """
    if is_kubernetes_service_link(os.environ.get("FLOWER_PORT")):
        del os.environ["FLOWER_PORT"]


def set_default_flower_columns() -> None:
    """Add the result column to Flower's task list, unless the operator has configured the columns.

    A task's result contains the message ids and error codes.
    """
    os.environ.setdefault("FLOWER_TASKS_COLUMNS", "name,state,received,runtime,result,uuid,worker")


def restrict_flower_address(**_: Any) -> None:
    """Make Flower listen only on the loopback interface if it has no authentication.

    Exit with an error if a non-loopback address was requested without authentication. Celery calls this function
    when Flower imports the tasks, which happens after Flower reads its options and before it starts listening.
    """
    flower = sys.modules.get("flower.options")
    if flower is None or _has_access_control(flower.options):
        return
    address = flower.options.address or _LOOPBACK
    if not is_loopback(address):
        raise SystemExit(
            f"flower: listening on {address} requires authentication. Set FLOWER_BASIC_AUTH=name:password, or omit "
            "the address to listen only on 127.0.0.1"
        )
    flower.options.address = address


def _has_access_control(options: Any) -> bool:
    passwords = [entry.partition(":")[2] for entry in options.basic_auth or ()]
    return bool(options.auth or options.unix_socket or (passwords and all(passwords)))
