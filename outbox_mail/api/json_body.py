"""From the bytes of a request to JSON values. Whatever JSON leaves open is refused, with its cause."""

from __future__ import annotations

import asyncio
import json
from contextlib import suppress
from math import isfinite
from typing import Any, Final

from starlette.requests import ClientDisconnect, Request

from outbox_mail.api.problem_details import Problem
from outbox_mail.config.files import text_of

MAX_BODY_BYTES: Final = 5_000_000
_READ_SECONDS: Final = 30
_MOST_PASSED_OVER_BYTES: Final = 50_000_000
_PASS_OVER_SECONDS: Final = 5
_LONGEST_INTEGER: Final = 1000
_CLOSE: Final = {"Connection": "close"}
_TOO_LARGE: Final = f"The body has more than {MAX_BODY_BYTES} bytes. Send fewer messages at once, and links to files"


async def read_body(request: Request) -> bytes:
    """The body, if it may be JSON of a fair size. Raises ``Problem``, maybe before it is read."""
    kind, _, options = request.headers.get("Content-Type", "").lower().partition(";")
    if kind.strip() != "application/json":
        raise Problem(415, "Send JSON, with the header Content-Type: application/json")
    charset = options.partition("charset=")[2].partition(";")[0].strip(' "')
    if charset not in {"", "utf-8", "utf8"}:
        raise Problem(415, f"The header Content-Type says charset={charset[:40]}. Send JSON in UTF-8")
    if request.headers.get("Content-Encoding", "identity") != "identity":
        raise Problem(415, "The body is compressed. Send it as it is")
    if _stated_bytes(request) > MAX_BODY_BYTES:
        raise Problem(413, _TOO_LARGE, headers=_CLOSE)
    parts, size_bytes = [], 0
    try:
        async with asyncio.timeout(_READ_SECONDS):
            async for part in request.stream():
                parts.append(part)
                size_bytes += len(part)
                if size_bytes > MAX_BODY_BYTES:
                    raise Problem(413, _TOO_LARGE, headers=_CLOSE)
    except TimeoutError:
        raise Problem(408, f"The body did not arrive within {_READ_SECONDS} s", headers=_CLOSE) from None
    except ClientDisconnect:
        raise Problem(400, "The body broke off") from None
    return b"".join(parts)


async def pass_over(request: Request) -> None:
    """Read what is left of a refused body, within bounds. Many clients look for an answer only when all is sent."""
    if _stated_bytes(request) > _MOST_PASSED_OVER_BYTES:
        return
    passed_bytes = 0
    # It may have been read to its end.
    with suppress(TimeoutError, ClientDisconnect, RuntimeError):
        async with asyncio.timeout(_PASS_OVER_SECONDS):
            async for part in request.stream():
                passed_bytes += len(part)
                if passed_bytes > _MOST_PASSED_OVER_BYTES:
                    return


def _stated_bytes(request: Request) -> int:
    stated = request.headers.get("Content-Length", "")
    return int(stated[:20]) if stated.isdecimal() else 0


def values_of(body: bytes) -> Any:
    """The JSON in ``body``. Raises ``Problem`` that says what is wrong with it, and shows nothing of it."""
    try:
        text = text_of(body)
    except ValueError as error:
        raise Problem(400, f"The body can't be read: {error}. Send JSON in UTF-8") from None
    if not text.strip():
        raise Problem(400, "The body is empty. Send JSON")
    try:
        return json.loads(
            text, object_pairs_hook=_object, parse_constant=_constant, parse_float=_float, parse_int=_integer
        )
    except json.JSONDecodeError as error:
        raise Problem(400, f"The body is no JSON: {error.msg} (line {error.lineno}, column {error.colno})") from None
    except RecursionError:
        raise Problem(400, "The body is nested too deep. Flatten it") from None


def _object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    found: dict[str, Any] = {}
    for name, value in pairs:
        if name in found:
            raise Problem(400, f"{name[:100]}: one object has it twice. Leave one out", field=name[:100])
        found[name] = value
    return found


def _constant(text: str) -> Any:
    raise Problem(400, f"{text} is not JSON. Send a finite number, or null")


def _float(text: str) -> float:
    number = float(text)
    if not isfinite(number):
        raise Problem(400, f"The number {text[:40]} is too large. Send it as text")
    return number


def _integer(text: str) -> int:
    if len(text) > _LONGEST_INTEGER:
        raise Problem(400, f"A number has {len(text)} digits. Send it as text")
    return int(text)
