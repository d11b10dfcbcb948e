"""Makes logins through the ``LoginGate`` of whichever version of the package is on the import path.

It answers calls as ``release_shell.py`` does. A login lasts from one call to another, so that logins can overlap.
"""

import json
import os
import sys
from contextlib import AbstractContextManager
from typing import Any

from outbox_mail.errors import ErrorClass, ProviderError
from outbox_mail.outbox.db.pool import Database
from outbox_mail.outbox.deliver import account_logins
from outbox_mail.outbox.deliver.provider import Deadline
from outbox_mail.outbox.signals import Signals

database = Database(os.environ["OUTBOX_MAIL_DATABASE_URL"], Signals(), process="test", pool_size=1, timeout_seconds=60)
running_logins: dict[tuple[str, int], AbstractContextManager[None]] = {}


def get_source_path() -> str:
    return account_logins.__file__


def create_gate(account: str, password: str, token: str) -> Any:
    return account_logins.LoginGate(database, "events", 7.5, f"erp/{account}", password, token)


def build_error(code: str) -> ProviderError:
    error = ProviderError(code, f'{code}: "ayşe@example.com" may not log in', error_class=ErrorClass.OPERATOR)
    error.is_login_rejected = code != "timeout"
    return error


def start_login(account: str, number: int, password: str, token: str) -> dict[str, Any]:
    gate = create_gate(account, password, token)
    # The second name is the one in 0.8.0.
    hold_login_lock = getattr(gate, "hold_login_lock", None) or gate.take_turn
    login = hold_login_lock(Deadline.after(0))
    try:
        login.__enter__()
    except ProviderError as error:
        return {"code": error.code, "text": str(error), "class": error.error_class, "stops": error.stops_provider}
    running_logins[account, number] = login
    return {"code": "started"}


def finish_login(account: str, number: int, code: str | None) -> dict[str, Any]:
    error = build_error(code) if code else None
    is_suppressed = running_logins.pop((account, number)).__exit__(error and type(error), error, None)
    return {"is_suppressed": is_suppressed, "stops": error and error.stops_provider}


def reject_open_connection(account: str, password: str, token: str) -> None:
    create_gate(account, password, token).record_rejection(build_error("smtp_535"))


def resume(account: str) -> None:
    with database.connection() as connection:
        account_logins.allow_next_login(connection, "events", account)


if __name__ == "__main__":
    for line in sys.stdin:
        name, arguments, options = json.loads(line)
        print(json.dumps(globals()[name](*arguments, **options), default=str), flush=True)
