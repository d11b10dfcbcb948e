"""Check that the providers and destinations that use OAuth 2 can obtain an access token."""

from collections.abc import Mapping
from functools import partial
from typing import Final

from outbox_mail.errors import ErrorClass, ProviderError
from outbox_mail.net.oauth_store import can_store_tokens, find_oauth_client, share_tokens
from outbox_mail.operations.doctor.finding import CheckResult, report_ok, report_problem, report_warning
from outbox_mail.outbox.db.connections import open_session
from outbox_mail.outbox.deliver.provider import Deadline
from outbox_mail.settings import Settings

_TIMEOUT_SECONDS: Final = 10
_REQUEST_SECONDS: Final = 20
_TITLE: Final = "access token"


def share_tokens_with_workers(targets: Mapping[str, object], settings: Settings, *, command: str) -> None:
    """Make a command's providers or destinations use the workers' tokens, which a separate request could revoke."""
    connect = partial(
        open_session,
        settings.database_url.get_secret_value(),
        part=command,
        connect_seconds=_TIMEOUT_SECONDS // 2,
        response_timeout_seconds=_TIMEOUT_SECONDS,
    )
    share_tokens(targets.values(), connect)


def check_access_tokens(targets: Mapping[str, object], settings: Settings) -> list[CheckResult]:
    """Check each of the named providers or destinations that uses OAuth."""
    share_tokens_with_workers(targets, settings, command="doctor")
    results = [check_access_token(name, target) for name, target in targets.items()]
    return [result for result in results if result is not None]


def check_access_token(name: str, provider: object) -> CheckResult | None:
    """Check that a provider or destination can obtain an access token. Return None if it does not use OAuth.

    This check contacts only the token endpoint.
    """
    client = find_oauth_client(provider)
    if client is None:
        return None
    if not can_store_tokens():
        # A request could use up a rotating refresh token, and the next one could not be stored.
        details = f"not checked for {name}, because processes cannot share tokens without the cryptography package"
        return report_warning(_TITLE, details, "Install outbox-mail[http] again")
    try:
        is_new = client.check_credentials(Deadline.after(_REQUEST_SECONDS))
    except ProviderError as error:
        if error.error_class is ErrorClass.OPERATOR:
            return report_problem(_TITLE, f"{name}: {error}", "Its messages are delayed until the error is fixed")
        return report_warning(_TITLE, f"{name}: {error}", "Delivery resumes automatically when a token is available")
    if is_new:
        return report_ok(_TITLE, f"obtained for {name}")
    return report_ok(_TITLE, f"the stored token for {name} has not expired")
