"""Calls the application's function for an account's settings, and caches the answers.

Each call has its own thread, because a function that hangs cannot be interrupted. The first sender that needs an answer
starts the call, and the account's other senders wait for the same call. The lock is never held during a call.
"""

from __future__ import annotations

import inspect
import logging
import threading
import traceback
from collections.abc import Callable, Container
from dataclasses import dataclass, field
from time import monotonic
from typing import Final

from outbox_mail.config.module_loader import load_module
from outbox_mail.config.toml_table import prefix_errors
from outbox_mail.errors import AccountNotFoundError, ConfigurationError, DeliveryError, ErrorClass, copy_error
from outbox_mail.mail.accounts.client import AccountClient
from outbox_mail.mail.accounts.factory import ClientFactory
from outbox_mail.mail.accounts.settings import ApiAccount, SmtpAccount
from outbox_mail.outbox.db.application_database import release_application_connections
from outbox_mail.outbox.limits.rate_limits import SendLimit

_log: Final = logging.getLogger(__name__)

_SETTING: Final = "OUTBOX_MAIL_ACCOUNT_PROVIDER"
_CACHE_SECONDS: Final = 60.0
_FAILURE_SECONDS: Final = 5.0
_REFRESH_SECONDS: Final = 1.0
"""The shortest interval between calls for one account."""
_TIMEOUT_SECONDS: Final = 3.0
"""The timeout for starting a call, and separately for running it."""
_MAX_RECENT_CALLS: Final = 8
"""The maximum number of concurrent calls, since each may connect to the application's database."""
_RECENT_SECONDS: Final = 0.5
"""An older call may be hanging, so it counts only towards ``_MAX_CALLS``."""
_MAX_CALLS: Final = 64


@dataclass(slots=True)
class _Lookup:
    """One call and its answer. Without a client or an error, the account uses the configured providers."""

    answered: threading.Event = field(default_factory=threading.Event)
    client: AccountClient | None = None
    error: DeliveryError | None = None
    answered_at: float = 0.0
    expires_at: float = 0.0

    def fail(self, error: DeliveryError) -> None:
        # Email fails while an account is remembered as missing, and the account may be about to be created.
        seconds = _REFRESH_SECONDS if error.error_class is ErrorClass.PERMANENT else _FAILURE_SECONDS
        self.error, self.expires_at = copy_error(error), monotonic() + seconds
        self.answered.set()


class AccountLookups:
    """A thread-safe cache of each account's client."""

    def __init__(self, reference: str) -> None:
        """Import the function. Raises ``ConfigurationError`` if it is missing or unsuitable."""
        with prefix_errors(f"{_SETTING}: "):
            self._function = _load_function(reference)
        self._factory = ClientFactory()
        self.limits: dict[str, SendLimit | None] = {}
        """Each account's last known limits, or None if it uses the configured providers. These do not expire."""
        self._lookups: dict[str, _Lookup] = {}
        self._running: dict[str, float] = {}
        """The start time of each running call, by account."""
        self._lock = threading.Lock()
        self._call_ended = threading.Condition(self._lock)

    def find_client(self, account: str, *, refresh: bool = False) -> AccountClient | None:
        """Return the account's client, or None for the configured providers. Raises ``DeliveryError``."""
        with self._lock:
            lookup = previous = self._lookups.get(account)
            if lookup is None or self._is_outdated(account, lookup, refresh=refresh):
                lookup = self._lookups[account] = _Lookup()
        if lookup is not previous:
            self._call_with_timeout(account, lookup, previous.client if previous else None)
        lookup.answered.wait()
        if error := lookup.error:
            raise copy_error(error)
        return lookup.client

    def forget_expired(self, connected: Container[AccountClient | None]) -> None:
        """Drop the expired answers. A connected client stays, because the next answer may be the same."""
        with self._lock:
            for account, lookup in list(self._lookups.items()):
                if lookup.client not in connected and self._is_outdated(account, lookup):
                    del self._lookups[account]

    def _is_outdated(self, account: str, lookup: _Lookup, *, refresh: bool = False) -> bool:
        # A timeout remains the answer for as long as the call hangs, so that an account never has two threads.
        if not lookup.answered.is_set() or account in self._running:
            return False
        if lookup.client and (refresh or lookup.client.was_rejected):
            return monotonic() >= min(lookup.answered_at + _REFRESH_SECONDS, lookup.expires_at)
        return monotonic() >= lookup.expires_at

    def _call_with_timeout(self, account: str, lookup: _Lookup, previous: AccountClient | None) -> None:
        problem = "was not called, because too many other calls are still running"
        try:
            if self._reserve_call(account):
                arguments = (account, lookup, previous)
                threading.Thread(target=self._run_call, args=arguments, name="account-lookup", daemon=True).start()
                problem = f"did not return within {_TIMEOUT_SECONDS:g} s"
                lookup.answered.wait(_TIMEOUT_SECONDS)
        except RuntimeError:
            problem = "was not called, because no thread could be started"
            with self._lock:
                del self._running[account]
        finally:
            # The other senders wait without a timeout, so there must be an answer whatever has happened.
            with self._lock:
                if not lookup.answered.is_set():
                    lookup.fail(_report_failure(account, problem))

    def _reserve_call(self, account: str) -> bool:
        """Wait until another call may start, and count it as running. Return False if that takes too long."""
        give_up_at = monotonic() + _TIMEOUT_SECONDS
        with self._lock:
            while (now := monotonic()) < give_up_at:
                recent = [started_at for started_at in self._running.values() if now < started_at + _RECENT_SECONDS]
                if len(recent) < _MAX_RECENT_CALLS and len(self._running) < _MAX_CALLS:
                    self._running[account] = now
                    return True
                if not recent:
                    # All calls seem to hang. Waiting would take threads from the accounts whose settings are known.
                    break
                self._call_ended.wait(min(recent) + _RECENT_SECONDS - now)
        return False

    def _run_call(self, account: str, lookup: _Lookup, previous: AccountClient | None) -> None:
        answer: AccountClient | DeliveryError | None
        try:
            answer = self._load_client(account, previous)
        except AccountNotFoundError:
            answer = DeliveryError("account_not_found", f"the application has no account named {account}")
        except BaseException as error:  # noqa: BLE001 - the application may raise anything, including SystemExit
            # The exception's text and its source lines may contain credentials.
            frames = traceback.walk_tb(error.__traceback__)
            location = "\n".join(f"{frame.f_code.co_filename}:{line}" for frame, line in frames)
            kind = type(error).__name__
            answer = _report_failure(account, f"raised {kind}", exception=kind, traceback=location)
        with self._lock:
            started_at = self._running.pop(account)
            self._call_ended.notify()
            if isinstance(answer, DeliveryError):
                lookup.fail(answer)
                return
            # A late answer replaces the timeout. Senders read the error first, so it is cleared last.
            lookup.client = answer
            lookup.error = None
            lookup.answered_at, lookup.expires_at = monotonic(), started_at + _CACHE_SECONDS
            self.limits[account] = answer.limit if answer else None
            lookup.answered.set()

    def _load_client(self, account: str, previous: AccountClient | None) -> AccountClient | DeliveryError | None:
        with release_application_connections():
            settings = self._function(account)
        if settings is None:
            return None
        if not isinstance(settings, SmtpAccount | ApiAccount):
            kind = type(settings).__name__
            return _report_failure(account, f"returned {kind}. Return SmtpAccount, ApiAccount or None")
        if previous and previous.settings == settings:
            previous.was_rejected = False
            return previous
        try:
            return self._factory.create_client(settings)
        except ConfigurationError as error:
            return _report_failure(account, f"returned settings that cannot be used: {error}")


def _report_failure(account: str, problem: str, **fields: str) -> DeliveryError:
    text = f"the function in {_SETTING} {problem}"
    _log.error("account_lookup_failed", extra={"account": account, "reason": text, **fields})
    error = DeliveryError("account_lookup_failed", text, error_class=ErrorClass.OPERATOR)
    error.may_quote_message = False
    return error


def _load_function(reference: str) -> Callable[[str], object]:
    module, _, name = reference.partition(":")
    if not module or not name.isidentifier():
        raise ConfigurationError('must be "module:function", such as "shop.mail:find_provider"')
    function: Callable[[str], object] | None = getattr(load_module(module), name, None)
    if not callable(function):
        raise ConfigurationError(f"{module} has no function {name}. Check the name after the colon")
    remedy = f"Define it as def {name}(account)"
    if inspect.iscoroutinefunction(function):
        raise ConfigurationError(f"the function must not be async. {remedy}")
    try:
        inspect.signature(function).bind("account")
    except (TypeError, ValueError):
        raise ConfigurationError(f"the function must take one argument. {remedy}") from None
    return function
