"""Read and strictly parse JSON request bodies, rejecting ambiguous input such as duplicate keys."""

import asyncio
import json
from contextlib import suppress
from math import isfinite
from typing import Any, Final

from starlette.requests import ClientDisconnect, Request

from outbox_mail.api.problem_details import ApiProblem
from outbox_mail.config.files import decode_text

MAX_BODY_BYTES: Final = 5_000_000
_READ_SECONDS: Final = 30
_MAX_DRAIN_BYTES: Final = 50_000_000
_DRAIN_SECONDS: Final = 5
_MAX_INTEGER_DIGITS: Final = 1000
_CLOSE: Final = {"Connection": "close"}
_TOO_LARGE: Final = f"The body has more than {MAX_BODY_BYTES} bytes. Send smaller batches, or link to large files"


async def read_body(request: Request) -> bytes:
    """Return the body of a JSON request.

    Raises ``ApiProblem`` if the body has the wrong content type, is too large or does not arrive in time. Part of
    the body may then remain unread.
    """
    kind, _, options = request.headers.get("Content-Type", "").lower().partition(";")
    if kind.strip() != "application/json":
        raise ApiProblem(
            415, "The content type is not supported. Send JSON, with the header Content-Type: application/json"
        )
    charset = options.partition("charset=")[2].partition(";")[0].strip(' "')
    if charset not in {"", "utf-8", "utf8"}:
        raise ApiProblem(415, f"Unsupported Content-Type charset={charset[:40]}. Send JSON in UTF-8")
    return await read_raw_body(request)


async def read_raw_body(request: Request) -> bytes:
    """Return the request body, whatever its content type. Raises ``ApiProblem`` if it is too large or too slow."""
    if request.headers.get("Content-Encoding", "identity") != "identity":
        raise ApiProblem(415, "Compressed request bodies are not supported. Send the body uncompressed")
    if _get_content_length(request) > MAX_BODY_BYTES:
        raise ApiProblem(413, _TOO_LARGE, headers=_CLOSE)
    parts, size_bytes = [], 0
    try:
        async with asyncio.timeout(_READ_SECONDS):
            async for part in request.stream():
                parts.append(part)
                size_bytes += len(part)
                if size_bytes > MAX_BODY_BYTES:
                    raise ApiProblem(413, _TOO_LARGE, headers=_CLOSE)
    except TimeoutError:
        raise ApiProblem(
            408,
            f"The body did not arrive within {_READ_SECONDS} s. Retry the request, or send a smaller batch",
            headers=_CLOSE,
        ) from None
    except ClientDisconnect:
        raise ApiProblem(400, "The client disconnected before sending the whole body") from None
    return b"".join(parts)


async def drain_body(request: Request) -> None:
    """Read and discard the remaining body of a rejected request, up to a size and time limit.

    Many clients do not read the error response until they have sent the whole body.
    """
    if _get_content_length(request) > _MAX_DRAIN_BYTES:
        return
    drained_bytes = 0
    # RuntimeError means that the stream was already consumed.
    with suppress(TimeoutError, ClientDisconnect, RuntimeError):
        async with asyncio.timeout(_DRAIN_SECONDS):
            async for part in request.stream():
                drained_bytes += len(part)
                if drained_bytes > _MAX_DRAIN_BYTES:
                    return


def _get_content_length(request: Request) -> int:
    stated = request.headers.get("Content-Length", "")
    return int(stated[:20]) if stated.isdecimal() else 0


def parse_json(body: bytes) -> Any:
    """Parse the request body as JSON, or raise ``ApiProblem`` if it is invalid. The error does not quote the body."""
    try:
        text = decode_text(body)
    except ValueError as error:
        raise ApiProblem(400, f"The body can't be read: {error}. Send JSON in UTF-8") from None
    if not text.strip():
        raise ApiProblem(400, "The body is empty. Send JSON")
    try:
        return json.loads(
            text,
            object_pairs_hook=_build_dict_with_unique_keys,
            parse_constant=_reject_non_finite_number,
            parse_float=_parse_float,
            parse_int=_parse_integer,
        )
    except json.JSONDecodeError as error:
        raise ApiProblem(
            400, f"The body is not valid JSON: {error.msg} (line {error.lineno}, column {error.colno})"
        ) from None
    except RecursionError:
        raise ApiProblem(
            400, "The body is nested too deeply. Send JSON with fewer levels of objects and arrays"
        ) from None


def _build_dict_with_unique_keys(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    found: dict[str, Any] = {}
    for name, value in pairs:
        if name in found:
            raise ApiProblem(
                400, f"{name[:100]}: the key appears twice in one object. Remove the duplicate", field=name[:100]
            )
        found[name] = value
    return found


def _reject_non_finite_number(text: str) -> Any:
    raise ApiProblem(400, f"{text} is not a valid JSON value. Send a finite number, or null")


def _parse_float(text: str) -> float:
    number = float(text)
    if not isfinite(number):
        raise ApiProblem(400, f"The number {text[:40]} is too large. Send it as a string")
    return number


def _parse_integer(text: str) -> int:
    if len(text) > _MAX_INTEGER_DIGITS:
        raise ApiProblem(400, f"A number in the body is too long ({len(text)} digits). Send it as a string")
    return int(text)
