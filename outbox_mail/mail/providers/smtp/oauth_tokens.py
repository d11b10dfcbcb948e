"""Access tokens for SMTP: renewed before they end, and shared by all threads of a process."""

from __future__ import annotations

import json
import os
import re
import threading
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final
from urllib.parse import urlencode, urlsplit

import jwt
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from outbox_mail.errors import ConfigurationError, ErrorClass, ProviderError, Reach
from outbox_mail.mail.providers.base import Deadline
from outbox_mail.mail.providers.http.statuses import classify_status
from outbox_mail.mail.providers.smtp.oauth import OAuthOptions
from outbox_mail.mail.providers.url import Secret
from outbox_mail.net.http.client import HttpClient
from outbox_mail.net.http.options import HttpOptions
from outbox_mail.net.http.response import Answer, wait_seconds
from outbox_mail.text import mask_secrets, printable

_TOKEN: Final = re.compile(r"[!-~]+")
_LIFETIME_SECONDS: Final = 3600.0
"""If the answer does not name one."""
_LONGEST_LIFETIME_SECONDS: Final = 86_400.0
_EARLY_SECONDS: Final = 600.0
"""A token is renewed this long before it ends, or a fifth of its lifetime if that is less. So no connection outlives
the token that opened it."""
_AGAIN_SECONDS: Final = 30.0
"""A failed renewal is tried again after this long, while the old token is still valid."""
_ASSERTION_SECONDS: Final = 600
_FOR_NOW: Final = frozenset({"temporarily_unavailable", "server_error", "slow_down"})
_ADVICE: Final = {
    "invalid_client": "Mend client_id and client_secret: the secret may have expired",
    "unauthorized_client": "Check client_id and tenant, and let an administrator grant the application its rights",
    "invalid_scope": "Let an administrator grant the application its rights",
    "invalid_grant": "Get a new refresh token or key: it was revoked, has expired, or is for another mailbox. Or mend "
    "this machine's clock",
}


@dataclass(slots=True)
class Token:
    """An access token. Times are on the monotonic clock."""

    text: str = field(repr=False)
    renew_at: float
    ends_at: float


class TokenSource:
    """The tokens of one mailbox. One instance serves all threads; a forked child gets tokens of its own.

    No error here is a mail's fault. If the endpoint refuses, the operator has to act. If it is down, slow or answers
    nonsense, it is unavailable.
    """

    def __init__(self, options: OAuthOptions) -> None:
        """Asks nobody yet. Raises ``ConfigurationError`` when a secret, key or ``ca_file`` can't be read."""
        self._options = options
        self._client = HttpClient(HttpOptions(api=options.token_url, ca_file=options.ca_file, proxy=options.proxy))
        self._host = urlsplit(options.token_url).hostname
        self._replaced: dict[str, str] = {}
        """The refresh token of the options → the newer one from the endpoint, if the file can't be written."""
        self._token: Token | None = None
        self._refusal: ProviderError | None = None
        """What the endpoint answered last, if it gave no token."""
        self._asked = 0
        self._asking = threading.Lock()
        self._pid = os.getpid()
        self._form()

    @property
    def in_use(self) -> str:
        """The newest token, so that error texts can leave it out; empty when there is none."""
        return self._token.text if self._token else ""

    def current(self, deadline: Deadline) -> str:
        """A valid token. Raises ``ProviderError`` when the endpoint gives none.

        Shortly before the old one ends, one thread asks for a new one. The others go on with the old one, and so do all
        if the renewal fails.
        """
        self._forget_parent()
        token, now = self._token, time.monotonic()
        if token is None or now >= token.ends_at:
            return self._other_than(token, deadline).text
        asking = self._asking
        if now >= token.renew_at and asking.acquire(blocking=False):
            try:
                if self._token is token:
                    token.renew_at = now + _AGAIN_SECONDS
                    # Half of the time, so that the mail can still go out.
                    with suppress(ProviderError):
                        self._token = self._ask(deadline.share(2))
            finally:
                asking.release()
        return (self._token or token).text

    def instead_of(self, refused: str, deadline: Deadline) -> str:
        """Another token than ``refused``, which the mail server did not take. Raises as ``current``."""
        token = self._token
        return self._other_than(token if token and token.text == refused else None, deadline).text

    def _other_than(self, stale: Token | None, deadline: Deadline) -> Token:
        """One thread asks the endpoint. Those that waited meanwhile share its answer, be it a token or a refusal."""
        asked, asking = self._asked, self._asking
        if not asking.acquire(timeout=deadline.remaining_seconds()):
            raise self._unavailable("there was no answer before the deadline")
        try:
            if self._token is not None and self._token is not stale:
                return self._token
            if self._refusal is not None and self._asked != asked:
                raise _copy(self._refusal)
            self._asked += 1
            self._refusal = None
            try:
                self._token = self._ask(deadline)
            except ProviderError as error:
                self._refusal = _copy(error)
                raise
            return self._token
        finally:
            asking.release()

    def _forget_parent(self) -> None:
        pid = os.getpid()
        if pid != self._pid:
            # A thread of the parent may have held the lock, and does not exist here.
            self._asking, self._token, self._refusal, self._pid = threading.Lock(), None, None, pid

    def _ask(self, deadline: Deadline) -> Token:
        try:
            form = self._form()
        except ConfigurationError as error:
            raise _refusal(str(error)) from None
        headers = {"Content-Type": "application/x-www-form-urlencoded", "Accept": "application/json"}
        try:
            answer = self._client.post(self._options.token_url, headers, urlencode(form).encode(), deadline)
        except ProviderError as error:
            if error.error_class is ErrorClass.OPERATOR:
                raise
            unread = error.error_class is ErrorClass.UNKNOWN
            why = "its answer did not come in time, or is no HTTP" if unread else str(error)
            raise self._unavailable(why) from None
        finally:
            # The next request comes in an hour.
            self._client.close()
        token = answer.object.get("access_token") if answer.accepted else None
        if not isinstance(token, str) or not _TOKEN.fullmatch(token):
            raise self._refused(answer, form)
        newer = answer.object.get("refresh_token")
        if self._options.refresh_token and isinstance(newer, str) and newer:
            self._keep(self._options.refresh_token, newer)
        lifetime, now = _lifetime_seconds(answer.object), time.monotonic()
        return Token(token, now + lifetime - min(_EARLY_SECONDS, lifetime / 5), now + lifetime)

    def _refused(self, answer: Answer, form: Mapping[str, str]) -> ProviderError:
        error = answer.object.get("error")
        if answer.accepted and not error:
            return self._unavailable(f"it answered {answer.status} without a token")
        code = error if isinstance(error, str) else ""
        passing = classify_status(answer.status) not in {ErrorClass.PERMANENT, ErrorClass.OPERATOR}
        if code in _FOR_NOW or (passing and not answer.accepted):
            return self._unavailable(f"it answered {answer.status}", wait_seconds(answer))
        # The refresh token in the options may still be valid.
        self._replaced = {}
        secrets = [form[name] for name in ("client_secret", "refresh_token", "assertion") if name in form]
        described = answer.object.get("error_description")
        words = [code, described] if isinstance(described, str) else [code]
        told = printable(mask_secrets(": ".join(filter(None, words)), secrets)) or str(answer.status)
        advice = _ADVICE.get(code, "Mend the oauth options of the provider URL")
        return _refusal(f"{self._host} gives no token ({told}). {advice}")

    def _keep(self, stated: Secret, newer: str) -> None:
        """Store it. Microsoft's end after 90 days, and a restart after that needs a newer one than the first."""
        with suppress(ConfigurationError):
            self._replaced = {} if stated.replace(newer) else {stated.read(): newer}

    def _unavailable(self, why: str, seconds: float | None = None) -> ProviderError:
        return ProviderError(
            "oauth_unavailable",
            f"{self._host} gives no token for now: {why}",
            error_class=ErrorClass.UNAVAILABLE,
            retry_after_seconds=seconds,
            reach=Reach.ALL,
        )

    def _form(self) -> dict[str, str]:
        """What to post (RFC 6749 §4.4, §6; RFC 7523 §2.1). Raises ``ConfigurationError``."""
        options = self._options
        if options.service_account_key:
            return {
                "grant_type": "urn:ietf:params:oauth:grant-type:jwt-bearer",
                "assertion": _assertion(options, options.service_account_key),
            }
        form = {"grant_type": "client_credentials", "client_id": options.client_id or ""}
        if options.client_secret:
            form["client_secret"] = options.client_secret.read()
        if options.refresh_token:
            stated = options.refresh_token.read()
            form |= {"grant_type": "refresh_token", "refresh_token": self._replaced.get(stated, stated)}
        return form | ({"scope": options.scope} if options.scope else {})


def _refusal(text: str) -> ProviderError:
    return ProviderError("oauth_refused", text, error_class=ErrorClass.OPERATOR, reach=Reach.ALL)


def _copy(error: ProviderError) -> ProviderError:
    """For another thread: a raised exception gathers the frames of each that it passes."""
    return ProviderError(
        error.code,
        str(error),
        error_class=error.error_class,
        retry_after_seconds=error.retry_after_seconds,
        reach=error.reach,
    )


def _lifetime_seconds(answer: Mapping[str, object]) -> float:
    try:
        seconds = float(str(answer.get("expires_in")))
    except ValueError:
        return _LIFETIME_SECONDS
    return min(seconds, _LONGEST_LIFETIME_SECONDS) if seconds > 0 else _LIFETIME_SECONDS


def _assertion(options: OAuthOptions, secret: Secret) -> str:
    """What a service account signs to act for the mailbox. Raises ``ConfigurationError``."""
    text, now = secret.read(), int(time.time())
    try:
        account = json.loads(text)
        claims = {
            "iss": account["client_email"],
            "sub": options.mailbox,
            "scope": options.scope,
            "aud": options.token_url,
            "iat": now,
            "exp": now + _ASSERTION_SECONDS,
        }
        # Of a key of another kind jwt says that it does not fit.
        key: Any = load_pem_private_key(str(account["private_key"]).encode(), password=None)
        name = {"kid": str(account["private_key_id"])} if "private_key_id" in account else None
        signed: str = jwt.encode(claims, key, algorithm="RS256", headers=name)
    except (ValueError, TypeError, KeyError):
        raise ConfigurationError(
            "provider URL: service_account_key is not the JSON file that Google gives for a service account's key"
        ) from None
    return signed
