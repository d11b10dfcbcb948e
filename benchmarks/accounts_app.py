"""The application's functions, which the workers of the ``accounts`` benchmark call."""

import os
from typing import Any

from outbox_mail import DestinationAccount, SmtpAccount


def _get_secret(account: str) -> str:
    return "an-old-secret" if account.startswith("rejected") else f"secret-of-{account}"


def _get_server(account: str) -> tuple[str, int]:
    if account.startswith("stranded"):
        return "localhost", int(os.environ["HANGING_PORT"])
    return "127.0.0.1", int(os.environ["SMTP_PORT"])


def find_provider(account: str) -> SmtpAccount:
    """Return the account's SMTP login."""
    host, port = _get_server(account)
    return SmtpAccount(host=host, port=port, username=account, password=_get_secret(account), allow=[host])


def find_settings(account: str) -> DestinationAccount:
    """Return the account's own URL."""
    host, port = _get_server(account)
    return DestinationAccount(url=f"https://{host}:{port}", allow=[host])


def find_provider_unless_bulk(account: str) -> SmtpAccount | None:
    """Return the account's SMTP login, but leave the campaign to the shared provider."""
    return None if account == "bulk" else find_provider(account)


def send_event(event: Any, client: Any) -> None:
    """Post the event with its account's token."""
    headers = {"Authorization": f"Bearer {_get_secret(event.account)}"}
    client.post(f"/{event.account}/{event.id}", json=event.data, headers=headers)
