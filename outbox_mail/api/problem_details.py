"""What the service answers when it can't do what it was asked for, as RFC 9457 has it."""

from __future__ import annotations

import json
from collections.abc import Mapping
from http import HTTPStatus
from typing import Any, Final
from uuid import UUID

from starlette.responses import Response

_MOST_CHARS: Final = 1000
"""Names in the request may be as long as the request."""


class Problem(Exception):  # noqa: N818 - the word of RFC 9457
    """Answered with ``status``. ``field`` is the place in the request, ``earlier_id`` what has its idempotency key."""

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

    def answer(self) -> Response:
        """The response."""
        phrase, detail = HTTPStatus(self.status).phrase, self.detail[:_MOST_CHARS]
        told: dict[str, Any] = {"title": phrase, "status": self.status, "detail": detail}
        if self.field is not None:
            told["field"] = self.field[:_MOST_CHARS]
        if self.earlier_id is not None:
            told["earlier_id"] = str(self.earlier_id)
        return Response(json.dumps(told), self.status, self.headers, media_type="application/problem+json")
