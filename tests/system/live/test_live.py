"""Tests against real providers, enabled by ``OUTBOX_MAIL_LIVE_<NAME>_URL``, ``…_LIVE_SENDER`` and ``…_LIVE_TO``.

For Postmark, ``postmark://POSTMARK_API_TEST@`` validates an email without delivering it.
"""

import os
from collections.abc import Iterator

import pytest

from outbox_mail.errors import ErrorClass, ProviderError
from outbox_mail.mail.providers.base import Deadline, Provider, RecipientState
from outbox_mail.mail.providers.capability_check import check_and_send
from outbox_mail.mail.providers.registry import list_builtin_schemes, provider_from_url
from outbox_mail.testing.conformance import build_email

NAMES = [scheme for scheme in list_builtin_schemes() if scheme not in {"console", "folder", "memory", "smtps"}]
URLS = {name: url for name in NAMES if (url := os.environ.get(f"OUTBOX_MAIL_LIVE_{name.upper()}_URL"))}
# Without an account, pytest collects nothing from this module.
__test__ = bool(URLS)


@pytest.fixture(params=list(URLS))
def provider(request: pytest.FixtureRequest) -> Iterator[Provider]:
    provider = provider_from_url(URLS[request.param])
    yield provider
    provider.close()


@pytest.fixture
def parties() -> dict[str, object]:
    """Sender and recipient that the account may use."""
    named = {name: os.environ.get(f"OUTBOX_MAIL_LIVE_{name}") for name in ("SENDER", "TO")}
    if missing := [name for name, value in named.items() if not value]:
        pytest.fail(f"OUTBOX_MAIL_LIVE_{missing[0]} is not set")
    return {"sender": named["SENDER"], "to": [named["TO"]]}


def test_provider_accepts_email_and_its_retry(provider: Provider, parties: dict[str, object]) -> None:
    can = provider.capabilities
    mail = build_email(files=can.attachments and can.inline_images, headers={"X-Order": "42"}, **parties)  # type: ignore[arg-type]  # "to" is a list
    result = check_and_send(provider, mail, Deadline.after(30))
    assert {outcome.state for outcome in result.outcomes.values()} == {RecipientState.ACCEPTED}
    if can.idempotency_seconds:
        again: object
        try:
            again = check_and_send(provider, mail, Deadline.after(30)).provider_message_id
        except ProviderError as error:
            again = ErrorClass.UNKNOWN if error.code == "outcome_unknown" else error.error_class
        assert again in {result.provider_message_id, ErrorClass.UNKNOWN}


def test_provider_rejects_unverified_sender(provider: Provider, parties: dict[str, object]) -> None:
    mail = build_email(**parties | {"sender": "nobody@not-verified.example"})  # type: ignore[arg-type]  # "to" is a list
    with pytest.raises(ProviderError) as caught:
        check_and_send(provider, mail, Deadline.after(30))
    assert caught.value.error_class in {ErrorClass.OPERATOR, ErrorClass.PERMANENT}
