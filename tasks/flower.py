"""Flower without a password is for this machine alone, however it is started."""

from __future__ import annotations

import sys
from typing import Any, Final

from outbox_mail.net.tcp import is_loopback

_THIS_MACHINE: Final = "127.0.0.1"


def keep_flower_here(**_: Any) -> None:
    """Have Flower listen on this machine alone if it asks for no password; leave if it was given another address.

    Celery calls this when a program loads the tasks. Flower does so after it has read flags, environment and file, and
    before it listens.
    """
    flower = sys.modules.get("flower.options")
    if flower is None or _is_closed(flower.options):
        return
    address = flower.options.address or _THIS_MACHINE
    if not is_loopback(address):
        raise SystemExit(
            f"flower: others can reach {address}, and it asks for no password. Set FLOWER_BASIC_AUTH=name:password, or "
            "leave the address out"
        )
    flower.options.address = address


def _is_closed(options: Any) -> bool:
    passwords = [entry.partition(":")[2] for entry in options.basic_auth or ()]
    return bool(options.auth or options.unix_socket or (passwords and all(passwords)))
