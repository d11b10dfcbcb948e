"""The application's functions for accounts, which run in the workers and read the tenants' settings from a file."""

import json
import os
from pathlib import Path
from typing import Any, Final

from outbox_mail import SmtpAccount

TENANTS_VARIABLE: Final = "SOAK_TENANTS"
_HOST: Final = "127.0.0.1"


def find_provider(account: str) -> SmtpAccount:
    """Return the account's own mail server."""
    tenant = _read_tenant(account)
    return SmtpAccount(
        host=_HOST, port=tenant["port"], tls="none", allow=[_HOST], username=account, access_token=tenant["token"]
    )


def log_in(client: Any) -> None:
    """Put the account's token into its login session."""
    client.headers["Authorization"] = f"Bearer {_read_tenant(client.account)['token']}"


def send(event: Any, client: Any) -> None:
    """Post an event to the API that all accounts use."""
    client.post("/invoices", json={"id": str(event.id), "sequence": event.sequence, **event.data})


def _read_tenant(account: str) -> Any:
    return json.loads(Path(os.environ[TENANTS_VARIABLE]).read_bytes())[account]
