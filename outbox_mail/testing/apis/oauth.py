"""An endpoint that gives access tokens, as RFC 6749 and 7523, Microsoft and Google have it."""

from __future__ import annotations

from typing import Any, Final
from urllib.parse import parse_qs

import jwt

from outbox_mail.testing.apis.server import Api, Received, Reply

JWT_BEARER: Final = "urn:ietf:params:oauth:grant-type:jwt-bearer"


def error(status: int, code: str, description: str) -> Reply:
    """An error as RFC 6749 §5.2 writes it."""
    return Reply(status, {"error": code, "error_description": description})


class TokenApi(Api):
    """Gives tokens for ``mailbox`` and knows those that live. Its fields may be changed while it runs."""

    key = "client-secret-of-tests"

    def __init__(self, mailbox: str = "shop@example.com") -> None:
        super().__init__()
        self.mailbox = mailbox
        self.client_id = "client-of-tests"
        self.refresh_token = "refresh-token-of-tests"  # noqa: S105 - of tests
        self.rotates = False
        """Each answer has another refresh token, and the old one is known no more."""
        self.public_key: Any = None
        """Of the service account whose assertions it takes."""
        self.lifetime_seconds: object = 3600
        self.token_bytes = 100
        self.given: list[str] = []
        self.alive: set[str] = set()
        self.forms: list[dict[str, str]] = []

    def knows(self, mailbox: str, token: str) -> bool:
        """Whether a mail server takes ``token`` for ``mailbox``."""
        return mailbox == self.mailbox and token in self.alive

    def answer(self, received: Received) -> Reply:
        """Give a token or refuse it."""
        form = {name: values[0] for name, values in parse_qs(received.body.decode(), keep_blank_values=True).items()}
        self.forms.append(form)
        self.check(
            holds=received.headers.get("content-type") == "application/x-www-form-urlencoded", rule="a form is posted"
        )
        refusal = self._assertion(form) if form.get("grant_type") == JWT_BEARER else self._client(form)
        return refusal or self._give()

    def _client(self, form: dict[str, str]) -> Reply | None:
        if (form.get("client_id"), form.get("client_secret")) != (self.client_id, self.key):
            return error(401, "invalid_client", f"Invalid client secret provided: {form.get('client_secret')}")
        if form.get("grant_type") == "client_credentials":
            return None if form.get("scope") else error(400, "invalid_scope", "The scope is missing.")
        if form.get("grant_type") != "refresh_token":
            return error(400, "unsupported_grant_type", "There is no such grant.")
        if form.get("refresh_token") != self.refresh_token:
            return error(400, "invalid_grant", "Token has been expired or revoked.")
        return None

    def _assertion(self, form: dict[str, str]) -> Reply | None:
        try:
            claims = jwt.decode(
                form["assertion"],
                self.public_key,
                algorithms=["RS256"],
                options={"verify_aud": False, "verify_iat": False},
            )
        except jwt.PyJWTError as problem:
            return error(400, "invalid_grant", f"Invalid JWT: {problem}")
        self.check(
            holds={"iss", "sub", "aud", "iat", "exp", "scope"} <= set(claims), rule="an assertion has six claims"
        )
        return None if claims["sub"] == self.mailbox else error(400, "invalid_grant", "Invalid email or User ID")

    def _give(self) -> Reply:
        token = f"token-{len(self.given)}-".ljust(self.token_bytes, "x")
        self.given.append(token)
        self.alive.add(token)
        body = {"token_type": "Bearer", "access_token": token, "expires_in": self.lifetime_seconds}
        if self.rotates:
            self.refresh_token = body["refresh_token"] = f"refresh-token-{len(self.given)}"
        return Reply(200, body, {"Cache-Control": "no-store"})
