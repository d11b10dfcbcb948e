"""The OpenAPI document, generated from the request models, and its HTML reference page."""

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
from outbox_mail.api.request_models import Cancellation, Event, Message
from outbox_mail.api.response_models import CancellationResult, EventStatus, Status
from outbox_mail.api.status_lists import DEFAULT_PAGE_SIZE, MAX_ENTITIES, MAX_PAGE_SIZE, EventList, MessageList


class Accepted(BaseModel):
    """The response returned when a single message or event has been committed to the outbox."""

    id: str


class AcceptedAll(BaseModel):
    """The response returned when every item in a batch has been committed to the outbox."""

    ids: list[str] = Field(description="The ids of the accepted items, in the same order as in the request.")


class FeedbackReceipt(BaseModel):
    """The response returned when a provider's notifications have been committed."""

    stored: int = Field(description="The number of new reports. Events such as opens and clicks are ignored.")
    duplicates: int = Field(description="The number of reports that had already been stored.")
    invalid: int = Field(description="The number of malformed notifications in a batch, which were skipped.")


class Problem(BaseModel):
    """An error in RFC 9457 problem details format."""

    title: str
    status: int
    detail: str = Field(description="A description of the error and how to fix it.")
    field: str | None = Field(
        None, description="The path of the invalid field, such as `to[2]`, or `messages[3].to` in a batch."
    )
    earlier_id: str | None = Field(
        None, description="The id of the earlier message or event that used the same idempotency key."
    )


_ERROR_DESCRIPTIONS: Final = {
    400: "The body is not valid JSON.",
    401: "The token is missing or unknown.",
    403: "The token does not permit this request.",
    404: "This token has no access to a message or event with this id, or it was deleted after its retention period.",
    408: "The body did not arrive in time.",
    413: f"The body has more than {MAX_BODY_BYTES:,} bytes.",
    415: "The body is not `application/json` in UTF-8.",
    422: "A field is invalid, or the idempotency key belongs to another request. Nothing was written.",
    429: "Too many requests. Retry after the delay in `Retry-After`.",
    500: "Internal server error. See the service log.",
    503: "The database is unavailable, or an email to cancel is locked. Retry after the delay in `Retry-After`.",
}
_FEEDBACK_ERROR_DESCRIPTIONS: Final = {
    401: "The password or signature is missing or wrong.",
    404: "No feedback secret is configured for a provider with this name.",
    415: "The body is compressed.",
    422: "Every notification is malformed, or the SNS topic is unknown. Nothing was written.",
    429: "Replaces 408, 500 and 503 for Brevo, which retries only after this status.",
}
_KEY: Final = {
    "name": "Idempotency-Key",
    "in": "header",
    "description": "A unique key that makes retries safe. Repeating a request with the same key returns the "
    "original id.",
    "schema": {"type": "string", "maxLength": 200},
}
_ENTITY: Final = {
    "name": "entity",
    "in": "query",
    "description": f"An entity as `TYPE:ID`, such as `order:42`. Repeat it for up to {MAX_ENTITIES} entities. "
    "Without it, the response is a page of an account's or a tag's newest items.",
    "schema": {"type": "array", "items": {"type": "string"}, "minItems": 1, "maxItems": MAX_ENTITIES},
}
_LATEST: Final = {
    "name": "latest",
    "in": "query",
    "description": "Whether to list only each entity's newest email, or its newest event at each destination.",
    "schema": {"type": "boolean", "default": False},
}
_ALL_ACCOUNTS: Final = {
    "name": "all_accounts",
    "in": "query",
    "description": "Whether `tag` or `recipient` selects among the emails of all accounts.",
    "schema": {"type": "boolean", "default": False},
}
_RECIPIENT: Final = {
    "name": "recipient",
    "in": "query",
    "description": "An address that the emails have in To, Cc or Bcc, in any letter case. Write `+` as `%2B`.",
    "schema": {"type": "string"},
}
_ACCOUNT_AND_PAGE: Final = (
    {
        "name": "account",
        "in": "query",
        "description": "The id of the account to list. Without it, only items that have no account are listed.",
        "schema": {"type": "string"},
    },
    {
        "name": "limit",
        "in": "query",
        "description": f"The number of emails or events on a page, which is {DEFAULT_PAGE_SIZE} by default.",
        "schema": {"type": "integer", "minimum": 1, "maximum": MAX_PAGE_SIZE},
    },
    {
        "name": "before",
        "in": "query",
        "description": "The id of the last email or event on the previous page.",
        "schema": {"type": "string", "format": "uuid"},
    },
)


def _build_schema_ref(model: type[BaseModel]) -> dict[str, str]:
    return {"$ref": f"#/components/schemas/{model.__name__}"}


def _build_error_responses(*statuses: int) -> dict[str, Any]:
    problem = {"application/problem+json": {"schema": _build_schema_ref(Problem)}}
    return {str(status): {"description": _ERROR_DESCRIPTIONS[status], "content": problem} for status in statuses}


def _build_post_operation(operation_id: str, summary: str, model: type[BaseModel]) -> dict[str, Any]:
    either = {"oneOf": [_build_schema_ref(model), {"type": "array", "items": _build_schema_ref(model)}]}
    accepted = {"oneOf": [_build_schema_ref(Accepted), _build_schema_ref(AcceptedAll)]}
    success = {
        "202": {
            "description": "The request was accepted and committed to the outbox.",
            "content": {"application/json": {"schema": accepted}},
        }
    }
    return {
        "operationId": operation_id,
        "summary": summary,
        "parameters": [_KEY],
        "requestBody": {"required": True, "content": {"application/json": {"schema": either}}},
        "responses": success | _build_error_responses(400, 401, 403, 408, 413, 415, 422, 429, 500, 503),
    }


def _build_get_operation(operation_id: str, summary: str, model: type[BaseModel]) -> dict[str, Any]:
    success = {
        "description": "The current status.",
        "content": {"application/json": {"schema": _build_schema_ref(model)}},
    }
    return {
        "operationId": operation_id,
        "summary": summary,
        "parameters": [
            {"name": "id", "in": "path", "required": True, "schema": {"type": "string", "format": "uuid"}},
            {
                "name": "account",
                "in": "query",
                "description": "The id of an account. The response is 404 if the item does not belong to it.",
                "schema": {"type": "string"},
            },
        ],
        "responses": {"200": success} | _build_error_responses(401, 403, 404, 429, 500, 503),
    }


def _build_list_operation(operation_id: str, summary: str, model: type[BaseModel], *filters: str) -> dict[str, Any]:
    success = {
        "description": "The current states. An unknown entity has none.",
        "content": {"application/json": {"schema": _build_schema_ref(model)}},
    }
    name_filters = [
        {
            "name": name,
            "in": "query",
            "description": f"The name of the only {name} to list.",
            "schema": {"type": "string"},
        }
        for name in filters
    ]
    email_parameters = [_RECIPIENT, _ALL_ACCOUNTS] if "tag" in filters else []
    return {
        "operationId": operation_id,
        "summary": summary,
        "parameters": [_ENTITY, *name_filters, _LATEST, *_ACCOUNT_AND_PAGE, *email_parameters],
        "responses": {"200": success} | _build_error_responses(401, 403, 422, 429, 500, 503),
    }


def _build_cancel_operation() -> dict[str, Any]:
    success = {
        "description": "The cancellation was committed. Both lists are empty if no email of this token matches.",
        "content": {"application/json": {"schema": _build_schema_ref(CancellationResult)}},
    }
    return {
        "operationId": "cancelMessages",
        "summary": "Cancel emails that this token enqueued",
        "requestBody": {"required": True, "content": {"application/json": {"schema": _build_schema_ref(Cancellation)}}},
        "responses": {"200": success} | _build_error_responses(400, 401, 403, 408, 413, 415, 422, 429, 500, 503),
    }


def _build_feedback_operation() -> dict[str, Any]:
    success = {
        "description": "The feedback was committed, or it needs no action.",
        "content": {"application/json": {"schema": _build_schema_ref(FeedbackReceipt)}},
    }
    errors = _build_error_responses(400, 401, 404, 408, 413, 415, 422, 429, 500, 503)
    for status, description in _FEEDBACK_ERROR_DESCRIPTIONS.items():
        errors[str(status)]["description"] = description
    either = {"oneOf": [{"type": "object"}, {"type": "array", "items": {"type": "object"}}]}
    return {
        "operationId": "receiveFeedback",
        "summary": "Receive an email provider's delivery feedback, in that provider's format",
        "security": [{"feedbackPassword": []}, {"feedbackSignature": []}],
        "parameters": [{"name": "provider", "in": "path", "required": True, "schema": {"type": "string"}}],
        "requestBody": {"required": True, "content": {"application/json": {"schema": either}}},
        "responses": {"200": success} | errors,
    }


@cache
def build_openapi_document() -> dict[str, Any]:
    """Build the OpenAPI 3.1 document."""
    models = (
        Accepted,
        AcceptedAll,
        Cancellation,
        CancellationResult,
        Event,
        EventList,
        EventStatus,
        FeedbackReceipt,
        Message,
        MessageList,
        Problem,
        Status,
    )
    _, schemas = models_json_schema(
        [(model, "validation") for model in models], ref_template="#/components/schemas/{model}"
    )
    health = {"200": {"description": "The service can accept messages."}, **_build_error_responses(500, 503)}
    return {
        "openapi": "3.1.0",
        "info": {"title": "outbox-mail", "version": "1", "description": "Enqueue emails and emit integration events."},
        # Relative to the document, so that generated clients keep a path prefix.
        "servers": [{"url": "."}],
        "security": [{"token": []}],
        "paths": {
            "/messages": {
                "post": _build_post_operation("enqueueMessage", "Enqueue an email or a batch of emails", Message),
                "get": _build_list_operation("listMessages", "List emails", MessageList, "template", "tag"),
            },
            "/messages/cancel": {"post": _build_cancel_operation()},
            "/messages/{id}": {"get": _build_get_operation("getMessage", "Get a message's status", Status)},
            "/events": {
                "post": _build_post_operation("emitEvent", "Emit an event or a batch of events", Event),
                "get": _build_list_operation("listEvents", "List events", EventList, "destination"),
            },
            "/events/{id}": {"get": _build_get_operation("getEvent", "Get an event's status", EventStatus)},
            "/feedback/{provider}": {"post": _build_feedback_operation()},
            "/health": {
                "get": {
                    "operationId": "checkHealth",
                    "summary": "Health check for load balancers",
                    "security": [],
                    "responses": health,
                }
            },
        },
        "components": {
            "schemas": schemas["$defs"],
            "securitySchemes": {
                "token": {"type": "http", "scheme": "bearer"},
                "feedbackPassword": {"type": "http", "scheme": "basic"},
                "feedbackSignature": {"type": "apiKey", "in": "header", "name": "svix-signature"},
            },
        },
    }


@cache
def render_reference_page() -> str:
    """Render the OpenAPI document as an HTML page that loads no external resources."""
    pages = Environment(
        loader=FileSystemLoader(Path(__file__).parent), autoescape=True, trim_blocks=True, lstrip_blocks=True
    )
    pages.filters |= {"body": _format_body_type, "kind": _format_type, "code": _format_code_spans}
    schemas = build_openapi_document()["components"]["schemas"]
    # List the request models and their parts first.
    first = ("Message", "Mailbox", "File", "Event", "Cancellation", "Problem", "Status")
    ordered = {name: schemas[name] for name in (*first, *sorted(schemas.keys() - first))}
    return pages.get_template("page.html").render(
        build_openapi_document(), schemas=ordered, refused=_ERROR_DESCRIPTIONS
    )


def _format_body_type(body: Mapping[str, Any] | None) -> Markup:
    """Return HTML that names the schema of a request or response body."""
    contents = (body or {}).get("content", {}).values()
    return Markup(" or ").join(_format_type(content["schema"]) for content in contents)


def _format_type(schema: Mapping[str, Any]) -> Markup:
    """Format a JSON schema as a short type name."""
    if forms := schema.get("anyOf") or schema.get("oneOf"):
        return Markup(" or ").join(_format_type(form) for form in forms if form.get("type") != "null")
    if "$ref" in schema:
        name = str(schema["$ref"]).rpartition("/")[2]
        return Markup('<a href="#{0}">{0}</a>').format(name)
    if schema.get("type") == "array":
        return Markup("list of {}").format(_format_type(schema["items"]))
    return escape(schema.get("format") or schema.get("contentEncoding") or schema["type"])


def _format_code_spans(text: str) -> Markup:
    """Escape text and render backtick spans as code."""
    return Markup(re.sub("`(.*?)`", r"<code>\1</code>", str(escape(text))))  # noqa: S704 - it is escaped
