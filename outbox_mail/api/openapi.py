"""The service's OpenAPI document, made of the classes that check requests, and the page that shows it."""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import cache
from pathlib import Path
from typing import Any, Final

from jinja2 import Environment, FileSystemLoader
from markupsafe import Markup, escape
from pydantic import BaseModel, Field
from pydantic.json_schema import models_json_schema

from outbox_mail.api.json_body import MAX_BODY_BYTES
from outbox_mail.api.request_models import Event, Message
from outbox_mail.api.response_models import Status


class Accepted(BaseModel):
    """It is committed, and can't be lost."""

    id: str


class AcceptedAll(BaseModel):
    """All are committed."""

    ids: list[str] = Field(description="In the order of the request.")


class Problem(BaseModel):
    """What is wrong, as RFC 9457 has it."""

    title: str
    status: int
    detail: str = Field(description="What is wrong, and what to do.")
    field: str | None = Field(None, description="Where: `to[2]`, or `messages[3].to` in a list.")
    earlier_id: str | None = Field(None, description="What has the idempotency key.")


_REFUSED: Final = {
    400: "The body is no JSON.",
    401: "The token is missing or unknown.",
    403: "The token may not ask for this.",
    404: "This token asked for no such message, or it was removed by retention.",
    408: "The body did not arrive in time.",
    413: f"The body has more than {MAX_BODY_BYTES:,} bytes.",
    415: "The body is not `application/json` in UTF-8.",
    422: "A field is wrong, or the idempotency key belongs to another request. Nothing was written.",
    429: "Too many requests. `Retry-After` says when to go on.",
    500: "The service has a fault. Its log says where.",
    503: "The database is away. Send the same request again, after `Retry-After`.",
}
_KEY: Final = {
    "name": "Idempotency-Key",
    "in": "header",
    "description": "The same request with the same key is written once, and gets the first answer's id again.",
    "schema": {"type": "string", "maxLength": 200},
}


def _schema(model: type[BaseModel]) -> dict[str, str]:
    return {"$ref": f"#/components/schemas/{model.__name__}"}


def _answers(*statuses: int) -> dict[str, Any]:
    problem = {"application/problem+json": {"schema": _schema(Problem)}}
    return {str(status): {"description": _REFUSED[status], "content": problem} for status in statuses}


def _written(summary: str, model: type[BaseModel]) -> dict[str, Any]:
    either = {"oneOf": [_schema(model), {"type": "array", "items": _schema(model)}]}
    accepted = {"oneOf": [_schema(Accepted), _schema(AcceptedAll)]}
    good = {"202": {"description": "It is committed.", "content": {"application/json": {"schema": accepted}}}}
    return {
        "summary": summary,
        "parameters": [_KEY],
        "requestBody": {"required": True, "content": {"application/json": {"schema": either}}},
        "responses": good | _answers(400, 401, 403, 408, 413, 415, 422, 429, 500, 503),
    }


@cache
def document() -> dict[str, Any]:
    """OpenAPI 3.1."""
    models = (Accepted, AcceptedAll, Event, Message, Problem, Status)
    _, schemas = models_json_schema(
        [(model, "validation") for model in models], ref_template="#/components/schemas/{model}"
    )
    status = {
        "200": {"description": "How it stands.", "content": {"application/json": {"schema": _schema(Status)}}},
        **_answers(401, 403, 404, 429, 500, 503),
    }
    id_ = {"name": "id", "in": "path", "required": True, "schema": {"type": "string", "format": "uuid"}}
    health = {"200": {"description": "Messages can be written."}, **_answers(500, 503)}
    return {
        "openapi": "3.1.0",
        "info": {"title": "outbox-mail", "version": "1", "description": "Ask for mail, and tell what happened."},
        "security": [{"token": []}],
        "paths": {
            "/messages": {"post": _written("Ask for a mail, or for a list of them", Message)},
            "/messages/{id}": {"get": {"summary": "How a message stands", "parameters": [id_], "responses": status}},
            "/events": {"post": _written("Emit an event, or a list of them", Event)},
            "/health": {"get": {"summary": "For load balancers", "security": [], "responses": health}},
        },
        "components": {
            "schemas": schemas["$defs"],
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
        },
    }


@cache
def page() -> str:
    """The document for people. It loads nothing."""
    pages = Environment(
        loader=FileSystemLoader(Path(__file__).parent), autoescape=True, trim_blocks=True, lstrip_blocks=True
    )
    pages.filters |= {"body": _body, "kind": _kind, "code": _code}
    schemas = document()["components"]["schemas"]
    # What is asked for comes first, with what it is made of.
    first = ("Message", "Mailbox", "File", "Event", "Problem", "Status")
    ordered = {name: schemas[name] for name in (*first, *sorted(schemas.keys() - first))}
    return pages.get_template("page.html").render(document(), schemas=ordered, refused=_REFUSED)


def _body(about: Mapping[str, Any] | None) -> Markup:
    """What a request or an answer holds."""
    contents = (about or {}).get("content", {}).values()
    return Markup(" or ").join(_kind(content["schema"]) for content in contents)


def _kind(schema: Mapping[str, Any]) -> Markup:
    """The type of a value in few words."""
    if forms := schema.get("anyOf") or schema.get("oneOf"):
        return Markup(" or ").join(_kind(form) for form in forms if form.get("type") != "null")
    if "$ref" in schema:
        name = str(schema["$ref"]).rpartition("/")[2]
        return Markup('<a href="#{0}">{0}</a>').format(name)
    if schema.get("type") == "array":
        return Markup("list of {}").format(_kind(schema["items"]))
    return escape(schema.get("format") or schema.get("contentEncoding") or schema["type"])


def _code(text: str) -> Markup:
    """Escaped, with what stands between backticks as code."""
    return Markup(re.sub("`(.*?)`", r"<code>\1</code>", str(escape(text))))  # noqa: S704 - it is escaped
