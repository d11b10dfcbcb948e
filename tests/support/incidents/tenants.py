"""The application's side of accounts: the functions that tell workers where each tenant's servers are."""

from dataclasses import dataclass
from typing import Final

from outbox_mail import DestinationAccount, SmtpAccount

HOST: Final = "127.0.0.1"
LOGIN: Final = ("shop", "right")


@dataclass
class Tenant:
    """The settings that a tenant has saved."""

    smtp_port: int
    store_port: int
    password: str = LOGIN[1]


TENANTS: Final[dict[str, Tenant]] = {}
"""The accounts with servers of their own. Any other account uses the shared provider."""


def find_provider(account: str) -> SmtpAccount | None:
    tenant = TENANTS.get(account)
    if tenant is None:
        return None
    return SmtpAccount(
        host=HOST, port=tenant.smtp_port, tls="none", allow=[HOST], username=LOGIN[0], password=tenant.password
    )


def find_store(account: str) -> DestinationAccount | None:
    tenant = TENANTS.get(account)
    if tenant is None:
        return None
    return DestinationAccount(url=f"http://{HOST}:{tenant.store_port}/{account}", allow=[HOST])
