"""What types of events are called, and what producers declare of them."""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any, Final

from outbox_mail.config.files import text_of
from outbox_mail.errors import ConfigurationError, InvalidRequestError
from outbox_mail.outbox.write.text_encoding import line_text, version_text

_NAME: Final = re.compile(r"[A-Za-z0-9_-]+(\.[A-Za-z0-9_-]+)*")
_LONGEST: Final = 150

_Check = Callable[[str], tuple[Iterable[str | int], str] | None]
"""Where the JSON does not fit, and why."""

_declared: Final[dict[str, dict[int, _Check | None]]] = {}


def event_type(name: str, *, version: int = 1, schema: Any = None) -> None:
    """Declare a type of events, once, where a program starts.

    ``emit`` then refuses versions of it that nobody declared, and data that does not fit the version's ``schema``: a
    pydantic model, or a JSON Schema as a dict or as the path of its file (which needs ``outbox-mail[schema]``). Types
    that nobody declared are emitted unchecked. Declaring a version again replaces it.

    Name people by their ids in it: ``{"customer": 17}``, not their names and addresses. Whoever needs those asks the
    service that has them, which can correct and erase them. What other systems were sent can't be called back.

    Raises ``InvalidRequestError`` that names the argument at fault.
    """
    number = int(version_text("version", version))
    _declared.setdefault(type_name(name), {})[number] = None if schema is None else _check(schema)


def type_name(value: object) -> str:
    """``value`` if a type may be called so. Raises ``InvalidRequestError``."""
    name = line_text("type", value, _LONGEST)
    if not _NAME.fullmatch(name):
        raise InvalidRequestError(
            "type", f"{name!r} is not the name of a type", "Use a-z, A-Z, 0-9, '_' and '-', with '.' between words"
        )
    return name


def require_declared(type_: str, version: int, data: str) -> None:
    """Raises ``InvalidRequestError`` for what does not fit the type's declaration, if it has one."""
    versions = _declared.get(type_)
    if versions is None:
        return
    if version not in versions:
        known = ", ".join(map(str, sorted(versions)))
        raise InvalidRequestError(
            "version", f"{type_} has no version {version}", f"Use {known}, or declare it by event_type"
        )
    check = versions[version]
    if check is not None and (fault := check(data)) is not None:
        place, problem = fault
        path = "".join(f"[{part}]" if isinstance(part, int) else f".{part}" for part in place)
        raise InvalidRequestError(f"data{path}", problem, f"Pass what version {version} of {type_} declares")


def _check(schema: Any) -> _Check:
    if isinstance(schema, type) and hasattr(schema, "model_validate_json"):
        return _by_model(schema)
    if isinstance(schema, (str, Path)):
        try:
            schema = json.loads(text_of(Path(schema).read_bytes()))
        except (OSError, ValueError, RecursionError) as error:
            raise InvalidRequestError("schema", f"{schema}: {error}", "Name a file with a JSON Schema") from None
    if isinstance(schema, Mapping):
        return _by_json_schema(dict(schema))
    raise InvalidRequestError(
        "schema", f"{type(schema).__name__} is none", "Pass a pydantic model, a JSON Schema as a dict, or its file"
    )


def _by_model(model: Any) -> _Check:
    def check(data: str) -> tuple[Iterable[str | int], str] | None:
        try:
            # Not strict, "42" would pass for a number here, and the receiver would get a text.
            model.model_validate_json(data, strict=True)
        except sys.modules["pydantic"].ValidationError as error:
            first = error.errors(include_url=False, include_context=False, include_input=False)[0]
            return first["loc"], first["msg"]
        return None

    return check


def _by_json_schema(schema: dict[str, Any]) -> _Check:
    try:
        import jsonschema_rs  # noqa: PLC0415 - an extra
    except ModuleNotFoundError:
        raise ConfigurationError("A JSON Schema needs one more package: install outbox-mail[schema]") from None
    try:
        # Offline: a reference to another place would be fetched from there. Masked: errors are logged, data is not.
        validator = jsonschema_rs.validator_for(schema, offline=True, mask="it", validate_formats=True)
    except ValueError as error:
        problem = str(error).partition("\n")[0]
        raise InvalidRequestError("schema", problem, "Mend the JSON Schema, and keep it in one file") from None

    def check(data: str) -> tuple[Iterable[str | int], str] | None:
        error = next(validator.iter_errors(json.loads(data)), None)
        return None if error is None else (error.instance_path, error.message)

    return check
