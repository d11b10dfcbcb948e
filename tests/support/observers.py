"""Read what running services expose over HTTP and in Redis."""

import base64
import re
import threading
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import redis

BODY = re.compile(r'"body": ?"([A-Za-z0-9+/=]+)"')


def fetch_page(port: int, path: str) -> str:
    with suppress(OSError), urllib.request.urlopen(f"http://127.0.0.1:{port}{path}", timeout=10) as response:
        return str(response.read().decode())
    return ""


@contextmanager
def record_redis_commands(url: str) -> Iterator[list[str]]:
    """Record every Redis command, and the decoded body of each Celery message."""
    redis_commands: list[str] = []
    with redis.Redis.from_url(url, socket_timeout=None) as client, client.monitor() as monitor:

        def listen() -> None:
            for entry in monitor.listen():
                command = entry["command"]
                redis_commands.extend([command, *(base64.b64decode(body).decode() for body in BODY.findall(command))])
                if command == "ECHO over":
                    return

        thread = threading.Thread(target=listen, daemon=True)
        thread.start()
        yield redis_commands
        client.echo("over")
        thread.join(30)
