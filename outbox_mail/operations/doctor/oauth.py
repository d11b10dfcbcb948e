"""Whether a provider that logs in by OAuth 2 is given an access token."""

from __future__ import annotations

from typing import Final

from outbox_mail.errors import ErrorClass, ProviderError
from outbox_mail.mail.providers.base import Deadline, Provider
from outbox_mail.mail.providers.smtp.provider import SmtpProvider
from outbox_mail.operations.doctor.finding import Check, ok, problem, warning

_SECONDS: Final = 10
_TITLE: Final = "access token"


def token_of(name: str, provider: Provider) -> Check | None:
    """A token is asked for, and no mail server is; None: the provider called ``name`` needs none."""
    try:
        if not isinstance(provider, SmtpProvider) or not provider.has_token(Deadline.after(_SECONDS)):
            return None
    except ProviderError as error:
        if error.error_class is ErrorClass.OPERATOR:
            return problem(_TITLE, f"{name}: {error}", "Its mail waits until this is mended")
        return warning(_TITLE, f"{name}: {error}", "Mail waits, and goes by itself when there is a token again")
    return ok(_TITLE, f"{name} is given one")
