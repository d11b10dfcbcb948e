"""A fake OAuth 2.0 token endpoint that follows RFC 6749 and RFC 7523 as Microsoft and Google implement them."""

from base64 import b64decode
from typing import Any, Final
from urllib.parse import parse_qs, unquote_plus

import jwt

from outbox_mail.testing.apis.server import FakeApi, ReceivedRequest, Reply

JWT_BEARER: Final = "urn:ietf:params:oauth:grant-type:jwt-bearer"


def build_error_response(status: int, code: str, description: str) -> Reply:
    """Build an error response as specified in RFC 6749 §5.2."""
    return Reply(status, {"error": code, "error_description": description})


class TokenApi(FakeApi):
    """A fake OAuth endpoint that issues access tokens for one mailbox.

    Tests may change its attributes while the server is running.
    """

    key = "client-secret-of-tests"

    def __init__(self, mailbox: str = "shop@example.com") -> None:
        super().__init__()
        self.mailbox = mailbox
        self.client_id = "client-of-tests"
        self.refresh_token = "refresh-token-of-tests"  # noqa: S105 - test credential
        self.rotates = False
        """If true, each response issues a new refresh token and invalidates the previous one."""
        self.revokes_previous = False
        """If true, issuing an access token invalidates the earlier ones."""
        self.refuses_early = False
        """If true, no token is issued while another is in ``alive``."""
        self.requires_basic = False
        """If true, the client must authenticate with HTTP Basic instead of form fields."""
        self.public_key: Any = None
        """The service account's public key, used to verify JWT assertions."""
        self.lifetime_seconds: object = 3600
        self.token_bytes = 100
        self.given: list[str] = []
        self.alive: set[str] = set()
        self.forms: list[dict[str, str]] = []

    def is_valid_token(self, mailbox: str, token: str) -> bool:
        """Return whether ``token`` is valid for ``mailbox``."""
        return mailbox == self.mailbox and token in self.alive

    def answer(self, received: ReceivedRequest) -> Reply:
        """Issue a token or return an error response."""
        form = {name: values[0] for name, values in parse_qs(received.body.decode(), keep_blank_values=True).items()}
        self.forms.append(form)
        self.check(
            holds=received.headers.get("content-type") == "application/x-www-form-urlencoded",
            rule="the request body must be a URL-encoded form",
        )
        if self.requires_basic:
            self.check(holds="client_secret" not in form, rule="the client must use only one authentication method")
            credentials = b64decode(received.headers.get("authorization", "").removeprefix("Basic ")).decode()
            client_id, _, secret = credentials.partition(":")
            form = form | {"client_id": unquote_plus(client_id), "client_secret": unquote_plus(secret)}
        refusal = (
            self._validate_assertion(form) if form.get("grant_type") == JWT_BEARER else self._validate_client(form)
        )
        return refusal or self._issue_token()

    def _validate_client(self, form: dict[str, str]) -> Reply | None:
        if (form.get("client_id"), form.get("client_secret")) != (self.client_id, self.key):
            return build_error_response(
                401, "invalid_client", f"Invalid client secret provided: {form.get('client_secret')}"
            )
        if form.get("grant_type") == "client_credentials":
            return None if form.get("scope") else build_error_response(400, "invalid_scope", "The scope is missing.")
        if form.get("grant_type") != "refresh_token":
            return build_error_response(400, "unsupported_grant_type", "The grant type is not supported.")
        if form.get("refresh_token") != self.refresh_token:
            return build_error_response(400, "invalid_grant", "Token has been expired or revoked.")
        return None

    def _validate_assertion(self, form: dict[str, str]) -> Reply | None:
        try:
            claims = jwt.decode(
                form["assertion"],
                jwt.Key.load(self.public_key, "RS256"),
                algorithms=["RS256"],
                options={"verify_aud": False, "verify_iat": False},
            )
        except jwt.PyJWTError as problem:
            return build_error_response(400, "invalid_grant", f"Invalid JWT: {problem}")
        self.check(
            holds={"iss", "sub", "aud", "iat", "exp", "scope"} <= set(claims),
            rule="the JWT must contain the iss, sub, aud, iat, exp and scope claims",
        )
        return (
            None
            if claims["sub"] == self.mailbox
            else build_error_response(400, "invalid_grant", "Invalid email or User ID")
        )

    def _issue_token(self) -> Reply:
        if self.refuses_early and self.alive:
            return build_error_response(400, "invalid_grant", "The access token has not expired.")
        if self.revokes_previous:
            self.alive.clear()
        token = f"token-{len(self.given)}-".ljust(self.token_bytes, "x")
        self.given.append(token)
        self.alive.add(token)
        body = {"token_type": "Bearer", "access_token": token, "expires_in": self.lifetime_seconds}
        if self.rotates:
            self.refresh_token = body["refresh_token"] = f"refresh-token-{len(self.given)}"
        return Reply(200, body, {"Cache-Control": "no-store"})
