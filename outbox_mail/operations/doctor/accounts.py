"""Check the function that gives accounts their providers, and report the accounts that are held."""

from __future__ import annotations

from contextlib import closing
from typing import Any, Final

from psycopg import Connection

from outbox_mail.errors import ConfigurationError, DeliveryError
from outbox_mail.events.outbox import EVENTS
from outbox_mail.mail.accounts.client import AccountClient
from outbox_mail.mail.accounts.providers import create_lookups
from outbox_mail.mail.outbox import MAIL
from outbox_mail.operations.doctor.finding import CheckResult, report_ok, report_problem, report_warning
from outbox_mail.operations.holds.listing import describe_hold_target, list_holds
from outbox_mail.outbox.accounts import get_hold_account
from outbox_mail.outbox.deliver.account_lookups import AccountLookups
from outbox_mail.outbox.deliver.provider import Deadline
from outbox_mail.outbox.stats.accounts import list_held_accounts
from outbox_mail.settings import Settings

_SETTING: Final = "OUTBOX_MAIL_ACCOUNT_PROVIDER"
_MAX_NAMES: Final = 5


def check_account_provider(settings: Settings, account: str | None) -> list[CheckResult]:
    """Check that the function can be imported, and that the provider of ``account`` works, if one is given."""
    name = "account provider"
    if not settings.account_provider:
        found = f"{_SETTING} is not set here, so all accounts use the configured providers"
        return [report_ok(name, found)] if account else []
    try:
        lookups = create_lookups(settings.account_provider)
    except ConfigurationError as error:
        return [report_problem(name, str(error), f"Fix {_SETTING}. Workers cannot start until then")]
    results = [report_ok(name, settings.account_provider)]
    if account:
        results.append(_check_connection(lookups, settings, account))
    return results


def _check_connection(lookups: AccountLookups[AccountClient], settings: Settings, account: str) -> CheckResult:
    name = f"account {account}"
    try:
        client = lookups.find_client(account, read_after=0.0)
        if client is None:
            return report_ok(name, "uses the configured providers")
        if settings.dry_run:
            return report_ok(name, "has its own provider, which is not checked in a dry run")
        with closing(client):
            has_connected = client.check_connection(Deadline.after(settings.send_deadline_seconds))
    except DeliveryError as error:
        advice = f"Check what {settings.account_provider} returns for this account"
        return report_problem(name, f"{error.code}: {error}", advice)
    if has_connected:
        return report_ok(name, "its SMTP server accepted the connection and any credentials")
    return report_ok(name, f"uses {client.name}. To test its key, run outbox-mail send-test with --account")


def check_held_accounts(connection: Connection[Any], account: str | None) -> list[CheckResult]:
    """Warn about held accounts, or give the reasons for one. They do not affect the outbox's health summary."""
    results = []
    for outbox in (MAIL, EVENTS):
        if account:
            for hold in list_holds(connection, outbox):
                if hold.active and get_hold_account(hold.scope, hold.value) == account:
                    target = describe_hold_target(hold.scope, hold.value, outbox, quoted=False)
                    found = f"{target} is held ({hold.error_code or hold.kind}: {hold.reason})"
                    advice = f"Its {outbox.plural_noun} wait until the cause is fixed or the pause ends"
                    results.append(report_warning(f"account {account}", found, advice))
        elif held := list_held_accounts(connection, outbox):
            found = f"{len(held):,} with waiting {outbox.plural_noun}, including {', '.join(held[:_MAX_NAMES])}"
            advice = f"To see why: outbox-mail doctor --account {held[0]}"
            results.append(report_warning("held accounts", found, advice))
    return results
