"""Restricts Flower to the loopback interface unless it requires authentication, however it is started."""

from __future__ import annotations

import sys
from typing import Any, Final

from outbox_mail.net.tcp import is_loopback

_LOOPBACK: Final = "127.0.0.1"


def restrict_flower_address(**_: Any) -> None:
    """Bind Flower to loopback if it has no authentication, and exit if another address was requested.

    Celery calls this when the tasks are imported. Flower imports them after reading its options and before listening.
    """
    flower = sys.modules.get("flower.options")
    if flower is None or _is_protected(flower.options):
        return
    address = flower.options.address or _LOOPBACK
    if not is_loopback(address):
        raise SystemExit(
            f"flower: listening on {address} requires authentication. Set FLOWER_BASIC_AUTH=name:password, or "
            "omit the address"
        )
    flower.options.address = address


def _is_protected(options: Any) -> bool:
    passwords = [entry.partition(":")[2] for entry in options.basic_auth or ()]
    return bool(options.auth or options.unix_socket or (passwords and all(passwords)))
