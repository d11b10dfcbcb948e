"""Keeps one account's wrong password from getting the workers banned by a server that other accounts use too.

All workers together make one login at a time for an account. After a rejection, the same credentials are tried again at
the next probe, and from then on every five minutes. That is at most three times in any ten minutes.

The state is the ``login`` key of the provider's record. It belongs to one checksum of the credentials, so changed
credentials never wait. An access token is not part of that checksum, because a function may return another one each
time. The first two new tokens are tried at once. If both are rejected too, the account waits for ten minutes.

No database connection is held during a login.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any, Final

from psycopg import Connection, Error
from psycopg.errors import InsufficientPrivilege

from outbox_mail.errors import DatabaseUnavailableError, ErrorClass, FailureScope, ProviderError, build_account_error
from outbox_mail.outbox.accounts import build_account_part_sql
from outbox_mail.outbox.db.pool import Database
from outbox_mail.outbox.deliver.provider import Deadline
from outbox_mail.outbox.records import sanitize_error_text
from outbox_mail.text import mask_local_parts

_RETRY_SECONDS: Final = 301.0
_MAX_RENEWALS: Final = 2
_TURN_SECONDS: Final = 10.0
"""The time after which another login may start, because the worker that had the turn may have died."""
_FIRST_POLL_SECONDS: Final = 0.02
_LONGEST_POLL_SECONDS: Final = 0.5
_DATABASE_TIMEOUT_SECONDS: Final = 2.0

_NOW: Final = "extract(epoch FROM clock_timestamp())::float8"
_IS_SAME: Final = "r.state #>> '{login,checksum}' = %(checksum)s"
_IS_RENEWED: Final = "((r.state #>> '{login,token}' <> %(token)s) IS TRUE)"
_RENEWALS: Final = "coalesce((r.state #>> '{login,renewals}')::int, 0)"
"""The number of times that a rejected token has been followed by another rejected token."""
_RETRY_AT: Final = f"""CASE WHEN {_IS_RENEWED} AND {_RENEWALS} < {_MAX_RENEWALS} THEN 0
    ELSE (r.state #>> '{{login,retry_at}}')::float8 END"""
_IS_OWN_ROW: Final = f"r.channel = %(channel)s AND r.provider = %(provider)s AND {_IS_SAME}"
# Losing this state in a crash of the database costs one extra login, so the statements do not wait for the disk.
_ASYNC: Final = "RETURNING set_config('synchronous_commit', 'off', true)"
_TAKE_TURN_SQL: Final = f"""
    INSERT INTO outbox_provider_records AS r (channel, provider, state)
    VALUES (%(channel)s, %(provider)s, jsonb_build_object(
        'login', jsonb_build_object('checksum', %(checksum)s::text, 'busy_until', {_NOW} + {_TURN_SECONDS})))
    ON CONFLICT (channel, provider) DO UPDATE SET state = r.state || jsonb_build_object(
        'login', CASE WHEN {_IS_SAME} THEN r.state -> 'login' ELSE '{{}}' END || (excluded.state -> 'login'))
    WHERE ({_IS_SAME} AND {_NOW} < greatest((r.state #>> '{{login,busy_until}}')::float8, {_RETRY_AT})) IS NOT TRUE
    {_ASYNC}"""
_READ_REJECTION_SQL: Final = f"""
    SELECT r.state #>> '{{login,code}}', r.state #>> '{{login,text}}' FROM outbox_provider_records r
    WHERE {_IS_OWN_ROW} AND {_RETRY_AT} > {_NOW}"""
_FORGET_SQL: Final = f"UPDATE outbox_provider_records r SET state = r.state - 'login' WHERE {_IS_OWN_ROW} {_ASYNC}"
_END_TURN_SQL: Final = f"""
    UPDATE outbox_provider_records r SET state = r.state #- '{{login,busy_until}}' WHERE {_IS_OWN_ROW} {_ASYNC}"""
# A late rejection of older credentials must not replace the state of the new ones.
_REJECT_SQL: Final = f"""
    UPDATE outbox_provider_records r SET state = r.state || jsonb_build_object('login', jsonb_build_object(
        'checksum', %(checksum)s::text, 'code', %(code)s::text, 'text', %(text)s::text,
        'token', %(token)s::text, 'renewals', {_RENEWALS} + {_IS_RENEWED}::int,
        'retry_at', {_NOW} + CASE WHEN r.state #> '{{login,retry_at}}' IS NULL THEN %(first_retry_seconds)s::float8
            WHEN {_RENEWALS} + {_IS_RENEWED}::int >= {_MAX_RENEWALS} THEN {2 * _RETRY_SECONDS}
            ELSE {_RETRY_SECONDS} END))
    WHERE r.channel = %(channel)s AND r.provider = %(provider)s AND ({_IS_SAME}) IS NOT FALSE {_ASYNC}"""


@dataclass(frozen=True, slots=True)
class LoginGate:
    """Decides when one version of one account's credentials may be tried. Thread-safe."""

    database: Database
    channel: str
    first_retry_seconds: float
    provider: str
    """The full name, such as ``erp/acme``."""
    checksum: str
    token_checksum: str

    @contextmanager
    def take_turn(self, deadline: Deadline) -> Iterator[None]:
        """Wait until no other login is running. Log in inside the ``with`` block.

        If these credentials may not be tried again yet, this raises the ``ProviderError`` of their last rejection.
        """
        self._wait_for_turn(deadline)
        try:
            yield
        except BaseException as error:
            if isinstance(error, ProviderError) and error.is_login_rejected:
                self.record_rejection(error)
            else:
                self._write(_END_TURN_SQL)
            raise
        self._write(_FORGET_SQL)

    def record_rejection(self, error: ProviderError) -> None:
        """Note that the server has rejected the credentials, and make the error hold the account."""
        error.stops_provider = True
        text = mask_local_parts(sanitize_error_text(str(error)))
        self._write(_REJECT_SQL, code=error.code, text=text, first_retry_seconds=self.first_retry_seconds)

    def _wait_for_turn(self, deadline: Deadline) -> None:
        pause_seconds = _FIRST_POLL_SECONDS
        try:
            while not self._execute(_TAKE_TURN_SQL):
                if rejections := self._execute(_READ_REJECTION_SQL):
                    raise build_account_error(*rejections[0])
                if deadline.remaining_seconds() <= pause_seconds:
                    text = "another login did not finish before the deadline"
                    raise ProviderError("timeout", text, error_class=ErrorClass.UNAVAILABLE, is_connection_failure=True)
                time.sleep(pause_seconds)
                pause_seconds = min(2 * pause_seconds, _LONGEST_POLL_SECONDS)
        except (DatabaseUnavailableError, Error) as error:
            raise ProviderError(
                "database_unavailable",
                f"could not check whether the account may log in ({type(error).__name__}). Run outbox-mail doctor",
                error_class=ErrorClass.UNAVAILABLE,
                reach=FailureScope.ONE,
            ) from error

    def _write(self, sql: str, **values: object) -> None:
        # The turn expires by itself, and the login's own outcome matters more than this error.
        with suppress(DatabaseUnavailableError, Error):
            self._execute(sql, **values)

    def _execute(self, sql: str, **values: object) -> list[Any]:
        parameters = {"channel": self.channel, "provider": self.provider, "checksum": self.checksum, **values}
        parameters["token"] = self.token_checksum

        def execute(connection: Connection[Any]) -> list[Any]:
            return connection.execute(sql, parameters).fetchall()

        rows, _tries = self.database.run_with_retries(
            execute, timeout_seconds=_DATABASE_TIMEOUT_SECONDS, is_urgent=True
        )
        return rows


def allow_next_login(connection: Connection[Any], channel: str, account: str) -> None:
    """Let an account's rejected credentials be tried once more without delay, because an operator has asked for it."""
    # Roles that were created for 0.7.0 lack the privilege. Their resume must still end the hold.
    with suppress(InsufficientPrivilege), connection.transaction():
        connection.execute(
            f"""UPDATE outbox_provider_records r SET state = jsonb_set(r.state, '{{login,retry_at}}', '0')
                WHERE r.channel = %s AND {build_account_part_sql("r.provider")} = %s
                    AND r.state #> '{{login,retry_at}}' IS NOT NULL""",
            [channel, account],
        )


LoginGateFactory = Callable[[str, str, str], LoginGate]
"""Takes a provider's full name, and the checksums of its credentials and of its access token."""
