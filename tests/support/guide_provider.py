"""Checks the example provider of the plug-in guide against a fake API."""

from typing import Any

import pytest

from outbox_mail.errors import ErrorClass, ProviderError
from outbox_mail.mail.providers.base import Deadline
from outbox_mail.mail.providers.capability_check import check_and_send
from outbox_mail.testing.apis.server import ApiServer, FakeApi, ReceivedRequest, Reply
from outbox_mail.testing.conformance import build_email


class PigeonApi(FakeApi):
    """Fake API for the guide's provider."""

    def answer(self, received: ReceivedRequest) -> Reply:
        assert received.path == "/v1/mails"
        if received.headers["authorization"] != f"Bearer {self.key}":
            return Reply(401)
        return Reply(200, {"id": f"to {received.json()['to'][0]}"})


def assert_sends_and_classifies_errors(provider_class: Any) -> None:
    """Send one email successfully, then check the class of three kinds of failure."""
    with ApiServer(PigeonApi()) as server:
        provider = provider_class.from_url(f"pigeon://{server.api.key}@?api={server.url}")
        result = check_and_send(provider, build_email(to=["a@example.com"]), Deadline.after(10))
        assert result.provider_message_id == "to a@example.com", result
        for reply, error_class in (
            (Reply(402, {"code": "no_credit", "message": "none left"}), ErrorClass.OPERATOR),
            (Reply(422, {"code": "other"}), ErrorClass.PERMANENT),
            (Reply(200, {}), ErrorClass.UNKNOWN),
        ):
            server.next(reply)
            with pytest.raises(ProviderError) as caught:
                check_and_send(provider, build_email(), Deadline.after(10))
            assert caught.value.error_class is error_class, caught.value
        provider.close()
