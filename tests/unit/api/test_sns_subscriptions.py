"""SNS subscriptions are confirmed only for configured topics. No test contacts AWS."""

import json
from urllib.parse import parse_qs, urlsplit

import pytest

from outbox_mail.api.feedback_webhooks import FeedbackWebhook
from outbox_mail.api.problem_details import ApiProblem
from outbox_mail.api.sns_subscriptions import SnsSubscriptions, fetch_status
from outbox_mail.errors import ConfigurationError, ErrorClass, ProviderError
from outbox_mail.mail.feedback.parsers.registry import BUILT_IN_PARSERS
from outbox_mail.testing.apis.server import ApiServer, Reply
from outbox_mail.testing.apis.ses import SesApi
from tests.support.feedback_notifications import TOPIC


class RecordingClient:
    """An HTTP client that records URLs instead of requesting them. With status 0, it fails to connect."""

    def __init__(self, status: int = 200) -> None:
        self.status = status
        self.urls: list[str] = []

    def __call__(self, url: str) -> int:
        self.urls.append(url)
        if not self.status:
            raise ProviderError("connection_refused", "refused", error_class=ErrorClass.UNAVAILABLE)
        return self.status


def request_confirmation(client: RecordingClient, configured: str = TOPIC, **fields: str) -> None:
    webhook = FeedbackWebhook("ses", "ses", BUILT_IN_PARSERS["ses"], (), SnsSubscriptions([configured], client))
    message = {"Type": "SubscriptionConfirmation", "TopicArn": configured, "Token": "ab12"} | fields
    feedback, malformed = webhook.read_feedback(json.dumps(message).encode())
    assert feedback == []
    assert malformed == 0


@pytest.mark.parametrize(
    ("topic", "host"),
    [
        (TOPIC, "sns.eu-west-1.amazonaws.com"),
        ("arn:aws-cn:sns:cn-north-1:123456789012:mail", "sns.cn-north-1.amazonaws.com.cn"),
    ],
)
def test_confirmation_goes_to_the_host_of_the_configured_topic(topic: str, host: str) -> None:
    client = RecordingClient()
    request_confirmation(client, topic, SubscribeURL="https://elsewhere.invalid/", Token="a&Action=Publish")
    [url] = map(urlsplit, client.urls)
    assert url.scheme == "https"
    assert url.netloc == host
    assert url.path == "/"
    assert parse_qs(url.query) == {
        "Action": ["ConfirmSubscription"],
        "TopicArn": [topic],
        "Token": ["a&Action=Publish"],
    }


@pytest.mark.parametrize("fields", [{"TopicArn": f"{TOPIC}-2"}, {"Token": ""}, {"Token": "\ud800"}])
def test_unknown_topic_or_invalid_token_causes_no_request(fields: dict[str, str]) -> None:
    client = RecordingClient()
    with pytest.raises(ApiProblem) as caught:
        request_confirmation(client, **fields)
    assert caught.value.status == 422
    assert [caught.value.field] == list(fields)
    assert client.urls == []


@pytest.mark.parametrize("status", [0, 302, 403])
def test_failed_confirmation_is_not_acknowledged(status: int) -> None:
    with pytest.raises(ApiProblem) as caught:
        request_confirmation(RecordingClient(status))
    assert caught.value.status == 503


@pytest.mark.parametrize("topic", ["mail", TOPIC.replace("eu-west-1", "x.invalid/"), TOPIC.replace("aws", "other")])
def test_invalid_topic_is_a_configuration_error(topic: str) -> None:
    with pytest.raises(ConfigurationError, match="OUTBOX_MAIL_FEEDBACK_SNS_TOPICS"):
        SnsSubscriptions([topic], RecordingClient())


def test_default_client_returns_the_status_of_a_get_request() -> None:
    with ApiServer(SesApi()) as server:
        server.next(Reply(302))
        assert fetch_status(f"{server.url}/?Action=ConfirmSubscription") == 302
