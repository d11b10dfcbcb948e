"""OAuth 2 access tokens, renewed before they expire and shared by all threads and processes."""

import hashlib
import json
import logging
import os
import re
import sys
import threading
import time
from base64 import b64encode
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from typing import Final
from urllib.parse import quote_plus, urlencode, urlsplit

from outbox_mail.config.secret_files import Secret
from outbox_mail.errors import (
    ConfigurationError,
    DatabaseUnavailableError,
    ErrorClass,
    FailureScope,
    ProviderError,
    copy_error,
)
from outbox_mail.net.http.client import HttpClient
from outbox_mail.net.http.refusals import get_pause_seconds, get_retry_seconds, is_access_denied, is_throttled
from outbox_mail.net.http.response import HttpResponse
from outbox_mail.net.oauth_store import AccessToken, StoredGrant, TokenStore, derive_key
from outbox_mail.outbox.deliver.provider import Deadline
from outbox_mail.text import make_printable, mask_secrets

if sys.platform != "win32":
    import fcntl

_log = logging.getLogger(__name__)

_TOKEN: Final = re.compile(r"[!-~]+")
_DEFAULT_LIFETIME_SECONDS: Final = 3600.0
"""The lifetime assumed for an access token if the token response has no valid ``expires_in``."""
_MAX_LIFETIME_SECONDS: Final = 86_400.0
_RENEWAL_MARGIN_SECONDS: Final = 600.0
"""The time before expiry at which a token is renewed, so that no connection outlives its token.

The margin is capped at a fifth of the token's lifetime.
"""
_RENEWAL_RETRY_SECONDS: Final = 30.0
"""The delay before retrying a failed renewal while the old token is still valid."""
_FORBIDDEN_RENEWAL_SECONDS: Final = 60.0
"""The time after a token request during which a 403 response does not cause another."""
_LOCK_POLL_SECONDS: Final = 0.02
_LEASE_POLL_SECONDS: Final = 0.1
_MAX_REQUEST_SECONDS: Final = 30.0
"""The time limit of a token request under a lease, which bounds how long a killed process delays the others."""
_SAVE_SECONDS: Final = 5.0
"""The time to wait for new tokens to be saved. After that, saving continues in the background."""
_SAVE_RETRY_SECONDS: Final = 0.25
_REMEMBERED_SECRETS: Final = 32
"""The number of recent tokens and credentials that are remembered so that they can be redacted."""
_TRANSIENT_ERRORS: Final = frozenset({"temporarily_unavailable", "server_error", "slow_down"})
_ADVICE: Final = {
    "invalid_client": "Check client_id and client_secret: the secret may have expired",
    "unauthorized_client": "Check client_id and tenant, and ask an administrator to grant the required permissions",
    "invalid_scope": "Ask an administrator to grant the application the required permissions",
    "invalid_grant": (
        "The refresh token or key may be revoked, expired or for another account. "
        "Get a new refresh token or key, and check the system clock"
    ),
}


@dataclass(frozen=True, slots=True)
class OAuthGrant:
    """The credentials that are exchanged for access tokens.

    The JWT assertion is used if there is one. Otherwise the refresh token is used, or failing that, the client
    secret alone.
    """

    token_url: str = field(repr=False)
    scope: str = ""
    client_id: str = ""
    client_secret: Secret | None = None
    refresh_token: Secret | None = None
    client_auth: str = "body"
    """The client authentication method: ``body`` for form fields, or ``basic`` for HTTP Basic authentication."""
    params: Mapping[str, str] = field(default_factory=dict, repr=False)
    """Additional form fields for the token request, such as ``audience``."""
    sign_assertion: Callable[[], str] | None = field(default=None, repr=False)
    """A function that returns a signed JWT (RFC 7523), or raises ``ConfigurationError``."""
    assertion_key: Secret | None = None
    """The key that ``sign_assertion`` signs with."""
    subject: str = field(default="", repr=False)
    """The user that the assertion is for."""
    keeps_earlier_tokens: bool = False
    """Whether the service is known to issue a token at any time without revoking earlier ones."""


class OAuthClient:
    """A thread-safe cache of one OAuth access token, which fetches a new token when needed.

    With a store, it first looks for a token that another process has fetched. A valid cached token needs no query.
    A failure to fetch a token does not count as a delivery attempt for the message being sent.
    """

    def __init__(self, grant: OAuthGrant, client: HttpClient) -> None:
        """Validate the grant without requesting a token. Raises ``ConfigurationError`` if a secret cannot be read."""
        self._grant, self._client = grant, client
        self._host = urlsplit(grant.token_url).hostname
        self._secrets: deque[str] = deque(maxlen=_REMEMBERED_SECRETS)
        self._replaced: dict[str, str] = {}
        """A mapping from the configured refresh token to a newer token that could not be saved anywhere."""
        self._store: TokenStore | None = None
        self._saver: threading.Thread | None = None
        """The thread that saves the latest tokens to the store."""
        self._issued_token = ""
        """The latest access token that this client requested itself."""
        self._token: AccessToken | None = None
        self._last_error: ProviderError | None = None
        """The error from the last token request, if it failed."""
        self._request_count = 0
        self._renew_forbidden_at = 0.0
        """The ``time.monotonic()`` value from which a 403 response may cause a token request."""
        self._request_lock = threading.Lock()
        self._pid = os.getpid()
        self._build_token_request(grant.refresh_token.read() if grant.refresh_token else "")

    def use_store(self, store: TokenStore) -> None:
        """Share tokens with other processes through ``store``."""
        self._store = store

    def check_credentials(self, deadline: Deadline) -> bool:
        """Obtain an access token, and return whether it was newly requested. Raises ``ProviderError`` on failure.

        A valid stored token is accepted if a request might revoke it, or be refused because of it.
        """
        token = self._refresh_access_token("", deadline).text
        if token != self._issued_token and self._grant.keeps_earlier_tokens:
            token = self.replace_rejected_token(token, deadline)
        return token == self._issued_token

    @property
    def secrets(self) -> tuple[str, ...]:
        """The recently used credentials and tokens, which must be redacted from any text that is stored or shown."""
        # Repeated failures to renew the current token can displace it from the remembered secrets.
        return tuple(dict.fromkeys(filter(None, (*self._secrets.copy(), self.latest_token))))

    @property
    def latest_token(self) -> str:
        """The most recent access token, or an empty string if there is none. It is used to mask the token in errors."""
        return self._token.text if self._token else ""

    def get_valid_token(self, deadline: Deadline) -> str:
        """Return a valid access token. Raises ``ProviderError`` if no token can be obtained.

        Shortly before the token expires, one thread renews it while other threads keep using it. If renewal fails,
        the old token stays in use until it expires.
        """
        self._reset_after_fork()
        token, now = self._token, time.monotonic()
        if token is None or now >= token.ends_at:
            token = self._refresh_access_token(token.text if token else "", deadline)
        lock = self._request_lock
        if now >= token.renew_at and lock.acquire(blocking=False):
            try:
                if self._token is token:
                    token.renew_at = now + _RENEWAL_RETRY_SECONDS
                    # Leave half of the remaining time for sending the message.
                    with suppress(ProviderError):
                        self._token = self._obtain_token(token.text, deadline.split(2))
            finally:
                lock.release()
        return (self._token or token).text

    def replace_rejected_token(self, refused: str, deadline: Deadline) -> str:
        """Return a new access token to replace a token that the server rejected.

        Raises ``ProviderError`` if no token can be obtained.
        """
        self._reset_after_fork()
        return self._refresh_access_token(refused, deadline).text

    def send_with_token(self, send: Callable[[str], HttpResponse], deadline: Deadline) -> HttpResponse:
        """Call ``send`` with an access token. After a 401, or a 403 that is not throttling, try again with a new token.

        Raises ``ProviderError`` if no valid token can be obtained.
        """
        token = self.get_valid_token(deadline)
        response = send(token)
        if response.status == 401:
            return send(self.replace_rejected_token(token, deadline))
        # The token may have been issued before a permission was granted, and so may a replacement from the store.
        for _ in range(2):
            if response.status != 403 or not is_access_denied(response):
                break
            # A new token does not fix most 403 responses, so requests are spaced out and a failure keeps the old token.
            if time.monotonic() >= self._renew_forbidden_at:
                # Leave half of the remaining time for sending the message.
                with suppress(ProviderError):
                    self._refresh_access_token(token, deadline.split(2))
            if self.latest_token == token:
                break
            token = self.latest_token
            response = send(token)
        return response

    def _refresh_access_token(self, stale: str, deadline: Deadline) -> AccessToken:
        """Fetch and return a new access token, unless another thread has already replaced the stale token.

        Concurrent callers share one request and its result or error.
        """
        cached, request_count, lock = self._token, self._request_count, self._request_lock
        if not lock.acquire(timeout=deadline.remaining_seconds()):
            raise self._build_unavailable_error("no response before the deadline")
        try:
            # A service may issue the same token again.
            if self._token is not None and (self._token.text != stale or self._token is not cached):
                return self._token
            if self._last_error is not None and self._request_count != request_count:
                # Raising a shared exception would accumulate traceback frames.
                raise copy_error(self._last_error)
            self._request_count += 1
            self._last_error = None
            try:
                self._token = self._obtain_token(stale, deadline)
            except ProviderError as error:
                self._last_error = copy_error(error)
                raise
            return self._token
        finally:
            lock.release()

    def _reset_after_fork(self) -> None:
        pid = os.getpid()
        if pid != self._pid:
            # The lock may be held by a parent thread that does not exist in the child.
            self._request_lock, self._token, self._last_error, self._pid = threading.Lock(), None, None, pid

    def _obtain_token(self, stale: str, deadline: Deadline) -> AccessToken:
        """Return a stored access token other than ``stale``, or request a new one."""
        try:
            if self._store:
                try:
                    return self._obtain_shared_token(self._store, stale, deadline)
                except DatabaseUnavailableError as error:
                    # Using a refresh token that has been rotated can revoke the whole grant.
                    if self._grant.refresh_token and not self._grant.keeps_earlier_tokens:
                        raise _build_oauth_unavailable_error(f"cannot read the stored tokens: {error}") from None
            return self._request_unshared_token(deadline)
        except ConfigurationError as error:
            raise _build_oauth_refused_error(str(error)) from None

    def _request_unshared_token(self, deadline: Deadline) -> AccessToken:
        with self._lock_refresh_token(deadline):
            configured = self._grant.refresh_token.read() if self._grant.refresh_token else ""
            token, rotated = self._exchange_credentials(self._replaced.get(configured, configured), deadline)
            if rotated and not self._write_refresh_token(configured, rotated):
                self._replaced = {configured: rotated}
                _log.warning("refresh_token_not_saved")
            return token

    def _obtain_shared_token(self, store: TokenStore, stale: str, deadline: Deadline) -> AccessToken:
        # A request that is cut short can lose a rotated token, so waiting may use only half of the time.
        waiting = deadline.split(2)
        if self._saver:
            self._saver.join(waiting.remaining_seconds())
            if self._saver.is_alive():
                raise DatabaseUnavailableError("database: the previous tokens are not saved yet")
        while True:
            with self._lock_refresh_token(waiting):
                configured = self._grant.refresh_token.read() if self._grant.refresh_token else ""
                audience = self._compute_audience()
                stored = store.read(self._derive_key(configured, audience))
                if (token := stored.access_tokens.get(audience)) and token.text != stale:
                    self._remember_secret(token.text)
                    return token
                request = Deadline.after(min(_MAX_REQUEST_SECONDS, deadline.remaining_seconds()))
                if claim := store.claim(stored, request.remaining_seconds() + _SAVE_SECONDS):
                    return self._request_shared_token(store, stored, claim, configured, audience, request)
            if waiting.remaining_seconds() <= 0:
                raise self._build_unavailable_error("another process is still requesting a token")
            time.sleep(_LEASE_POLL_SECONDS)

    def _request_shared_token(
        self, store: TokenStore, stored: StoredGrant, claim: int, configured: str, audience: str, deadline: Deadline
    ) -> AccessToken:
        try:
            token, rotated = self._exchange_credentials(stored.refresh_token or configured, deadline)
        except BaseException:
            with suppress(DatabaseUnavailableError):
                store.release(stored, claim)
            raise
        stored.access_tokens[audience], stored.refresh_token = token, rotated or stored.refresh_token
        # The file outlives a database restore.
        is_written = bool(rotated) and self._write_refresh_token(configured, rotated)
        alias = self._derive_key(rotated, audience) if is_written else None
        self._saver = threading.Thread(
            target=_save_with_retries, args=(store, stored, claim, alias), name="outbox-oauth-save", daemon=True
        )
        self._saver.start()
        self._saver.join(_SAVE_SECONDS)
        return token

    def _compute_audience(self) -> str:
        """Return a hash of everything but the refresh token that determines which access token is issued."""
        grant = self._grant
        secret = grant.client_secret.read() if grant.client_secret else ""
        parts = [grant.token_url, grant.client_id, secret, grant.scope, grant.subject, dict(grant.params)]
        return hashlib.sha256(json.dumps(parts, sort_keys=True).encode()).hexdigest()

    def _derive_key(self, refresh_token: str, audience: str) -> bytes:
        """Return the key of the grant's row. A rotated refresh token must survive changes to the other options."""
        if refresh_token:
            return derive_key(refresh_token, self._grant.client_id)
        secret = self._grant.assertion_key or self._grant.client_secret
        return derive_key(secret.read() if secret else "", audience)

    @contextmanager
    def _lock_refresh_token(self, deadline: Deadline) -> Iterator[None]:
        """Stop other processes from using the refresh token's file, because a rotating token is valid only once.

        The lock is on the directory, because the file is replaced. No lock is taken if the system does not allow it.
        """
        path = self._grant.refresh_token.path if self._grant.refresh_token else None
        with ExitStack() as stack:
            if sys.platform != "win32" and path:
                with suppress(OSError):
                    descriptor = os.open(path.resolve().parent, os.O_RDONLY)
                    stack.callback(os.close, descriptor)
                    while True:
                        with suppress(BlockingIOError):
                            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                            break
                        if deadline.remaining_seconds() <= 0:
                            raise self._build_unavailable_error("another process is still using the refresh token")
                        time.sleep(_LOCK_POLL_SECONDS)
                    # Closing the descriptor would not release the lock if a forked child had inherited it.
                    stack.callback(fcntl.flock, descriptor, fcntl.LOCK_UN)
            yield

    def _exchange_credentials(self, refresh_token: str, deadline: Deadline) -> tuple[AccessToken, str]:
        """Request an access token. Return it with the rotated refresh token, which is empty if there is none."""
        headers, form = self._build_token_request(refresh_token)
        self._renew_forbidden_at = time.monotonic() + _FORBIDDEN_RENEWAL_SECONDS
        try:
            response = self._client.post(self._grant.token_url, headers, urlencode(form).encode(), deadline)
        except ProviderError as error:
            if error.error_class is ErrorClass.OPERATOR:
                raise
            unread = error.error_class is ErrorClass.UNKNOWN
            reason = "the response timed out or was not valid HTTP" if unread else str(error)
            raise self._build_unavailable_error(reason) from None
        finally:
            # The next request is about an hour away, so do not keep the connection.
            self._client.close()
        token = response.object.get("access_token") if response.accepted else None
        if not isinstance(token, str) or not _TOKEN.fullmatch(token):
            raise self._build_response_error(response)
        self._issued_token = self._remember_secret(token)
        newer = response.object.get("refresh_token")
        rotated = self._remember_secret(newer) if refresh_token and isinstance(newer, str) else ""
        lifetime, now = _parse_lifetime_seconds(response.object), time.monotonic()
        renew_at = now + lifetime - min(_RENEWAL_MARGIN_SECONDS, lifetime / 5)
        return AccessToken(token, renew_at, now + lifetime), "" if rotated == refresh_token else rotated

    def _build_response_error(self, response: HttpResponse) -> ProviderError:
        error = response.object.get("error")
        if response.accepted and not error:
            return self._build_unavailable_error(f"the token endpoint returned {response.status} without a token")
        code = error if isinstance(error, str) else ""
        is_transient = response.status in {408, 425} or is_throttled(response) or not 300 <= response.status < 500
        if code in _TRANSIENT_ERRORS or (is_transient and not response.accepted) or get_pause_seconds(response):
            return self._build_unavailable_error(
                f"the token endpoint returned {response.status}", get_retry_seconds(response)
            )
        description = response.object.get("error_description")
        parts = [code, description] if isinstance(description, str) else [code]
        detail = make_printable(mask_secrets(": ".join(filter(None, parts)), self.secrets)) or str(response.status)
        advice = _ADVICE.get(code, "Check the oauth options")
        return _build_oauth_refused_error(f"{self._host} rejected the token request ({detail}). {advice}")

    def _write_refresh_token(self, configured: str, rotated: str) -> bool:
        """Write a rotated refresh token to its file, unless an operator has just changed it. Return True if written."""
        secret = self._grant.refresh_token
        try:
            return secret is not None and secret.read() == configured and secret.replace(rotated)
        except ConfigurationError:
            return False

    def _build_unavailable_error(self, reason: str, seconds: float | None = None) -> ProviderError:
        return _build_oauth_unavailable_error(f"{self._host} is temporarily unable to issue a token: {reason}", seconds)

    def _build_token_request(self, refresh_token: str) -> tuple[dict[str, str], dict[str, str]]:
        """Return the headers and form fields of the token request (RFC 6749 §2.3.1, §4.4, §6; RFC 7523 §2.1).

        Raises ``ConfigurationError`` if a secret or key cannot be read.
        """
        grant = self._grant
        headers = {"Content-Type": "application/x-www-form-urlencoded", "Accept": "application/json"}
        if grant.sign_assertion:
            assertion = self._remember_secret(grant.sign_assertion())
            return headers, {"grant_type": "urn:ietf:params:oauth:grant-type:jwt-bearer", "assertion": assertion}
        form = {"grant_type": "client_credentials"}
        secret = self._remember_secret(grant.client_secret.read()) if grant.client_secret else ""
        if grant.client_auth == "basic":
            credentials = b64encode(f"{quote_plus(grant.client_id)}:{quote_plus(secret)}".encode()).decode()
            headers["Authorization"] = f"Basic {self._remember_secret(credentials)}"
        else:
            form |= {"client_id": grant.client_id} | ({"client_secret": secret} if secret else {})
        if refresh_token:
            form |= {"grant_type": "refresh_token", "refresh_token": self._remember_secret(refresh_token)}
        return headers, {**form, **({"scope": grant.scope} if grant.scope else {}), **grant.params}

    def _remember_secret(self, secret: str) -> str:
        # Appending it on every use keeps a long-lived secret from being displaced by newer tokens.
        self._secrets.append(secret)
        return secret


def _save_with_retries(store: TokenStore, grant: StoredGrant, claim: int, alias: bytes | None) -> None:
    """Save the tokens as soon as the database allows it. Until then, only this process has a rotated refresh token."""
    try:
        return store.save(grant, claim, alias)
    except DatabaseUnavailableError:
        _log.warning("oauth_tokens_not_saved")
    while True:
        time.sleep(_SAVE_RETRY_SECONDS)
        with suppress(DatabaseUnavailableError):
            return store.save(grant, claim, alias)


def _build_oauth_unavailable_error(text: str, seconds: float | None = None) -> ProviderError:
    return ProviderError(
        "oauth_unavailable",
        text,
        error_class=ErrorClass.UNAVAILABLE,
        retry_after_seconds=seconds,
        reach=FailureScope.ALL,
        is_connection_failure=True,
    )


def _build_oauth_refused_error(text: str) -> ProviderError:
    return ProviderError(
        "oauth_refused", text, error_class=ErrorClass.OPERATOR, reach=FailureScope.ALL, is_connection_failure=True
    )


def _parse_lifetime_seconds(response: Mapping[str, object]) -> float:
    try:
        seconds = float(str(response.get("expires_in")))
    except ValueError:
        return _DEFAULT_LIFETIME_SECONDS
    return min(seconds, _MAX_LIFETIME_SECONDS) if seconds > 0 else _DEFAULT_LIFETIME_SECONDS
