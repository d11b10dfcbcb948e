"""Error responses in RFC 9457 problem details format."""

import json
from collections.abc import Mapping
from http import HTTPStatus
from typing import Any, Final
from uuid import UUID

from starlette.responses import Response

_MAX_TEXT_LENGTH: Final = 1000
"""The maximum length of error text, which may quote arbitrarily long field names from the request."""


class ApiProblem(Exception):  # noqa: N818 - the term used by RFC 9457
    """An error that is returned to the API client as an HTTP response.

    ``field`` is the path of the invalid value in the request. If an idempotency key was reused, ``earlier_id`` is
    the id of the message or event that used it first.
    """

    def __init__(
        self,
        status: int,
        detail: str,
        *,
        field: str | None = None,
        retry_after_seconds: int | None = None,
        headers: Mapping[str, str] | None = None,
        earlier_id: UUID | None = None,
    ) -> None:
        super().__init__(detail)
        self.status, self.detail, self.field, self.earlier_id = status, detail, field, earlier_id
        self.headers = dict(headers or {})
        if retry_after_seconds is not None:
            self.headers["Retry-After"] = str(retry_after_seconds)

    def to_response(self) -> Response:
        """Build the ``application/problem+json`` response."""
        phrase, detail = HTTPStatus(self.status).phrase, self.detail[:_MAX_TEXT_LENGTH]
        body: dict[str, Any] = {"title": phrase, "status": self.status, "detail": detail}
        if self.field is not None:
            body["field"] = self.field[:_MAX_TEXT_LENGTH]
        if self.earlier_id is not None:
            body["earlier_id"] = str(self.earlier_id)
        return Response(json.dumps(body), self.status, self.headers, media_type="application/problem+json")
