"""An application's code that is not thread-safe. Each call prints whether it overlapped with another."""

import threading
import time
from typing import Any

from outbox_mail.mail.providers.memory import MemoryProvider

_in_use = threading.Lock()


def record_call(*_: object) -> None:
    if not _in_use.acquire(blocking=False):
        print("call overlapped", flush=True)
        return
    time.sleep(0.02)
    print("call ran alone", flush=True)
    _in_use.release()


def configure_templates(environment: Any) -> None:
    environment.globals["record_call"] = record_call


class ProbeProvider(MemoryProvider):
    def send(self, *arguments: Any, **options: Any) -> Any:
        record_call()
        return super().send(*arguments, **options)


def create_provider(_url: str) -> ProbeProvider:
    return ProbeProvider()
