"""Confirm subscriptions to the Amazon SNS topics that deliver SES feedback."""

import logging
import re
from collections.abc import Callable, Iterable
from contextlib import closing
from typing import Final
from urllib.parse import urlencode

from outbox_mail.api.problem_details import ApiProblem
from outbox_mail.api.service import RETRY_AFTER_SECONDS
from outbox_mail.config.extras import require_extras
from outbox_mail.errors import ConfigurationError, ProviderError
from outbox_mail.mail.feedback.parsers.fields import Notification, read_text
from outbox_mail.net.http.options import HttpOptions
from outbox_mail.outbox.deliver.provider import Deadline
lazy from outbox_mail.net.http.client import HttpClient

_SETTING: Final = "OUTBOX_MAIL_FEEDBACK_SNS_TOPICS"
_DOMAINS: Final = {
    "aws": "amazonaws.com",
    "aws-us-gov": "amazonaws.com",
    "aws-cn": "amazonaws.com.cn",
    "aws-eusc": "amazonaws.eu",
}
_TOPIC_ARN: Final = re.compile(r"arn:([a-z-]+):sns:([a-z]{2,4}(?:-[a-z]+){1,3}-\d{1,2}):\d{12}:[\w-]{1,256}", re.ASCII)
_TOKEN: Final = re.compile(r"[!-~]{1,2048}")
_TIMEOUT_SECONDS: Final = 10
_log = logging.getLogger(__name__)


def fetch_status(url: str) -> int:
    """Send a GET request and return the response's status. Raises ``ProviderError`` if there is no response."""
    # The query contains the token, and the options' URL appears in error messages.
    with closing(HttpClient(HttpOptions(url.partition("/?")[0]))) as client:
        return client.request("GET", url, {}, b"", Deadline.after(_TIMEOUT_SECONDS)).status


class SnsSubscriptions:
    """Confirms subscriptions to the configured SNS topics.

    The confirmation URL is built from the configured ARN. The request's ``SubscribeURL`` is ignored, so a request
    cannot choose the host that is contacted.
    """

    def __init__(self, topics: Iterable[str], fetch: Callable[[str], int] = fetch_status) -> None:
        """Validate the topics' ARNs. Raises ``ConfigurationError`` if one is invalid."""
        self._hosts = {topic: _derive_host(topic) for topic in topics}
        self._fetch = fetch
        if self._hosts:
            require_extras(f"{_SETTING}: confirming subscriptions", "http")

    def confirm(self, message: Notification) -> None:
        """Confirm the subscription that an SNS message asks for. Raises ``ApiProblem`` if it is not confirmed."""
        topic, token = read_text(message, "TopicArn"), read_text(message, "Token")
        if topic not in self._hosts:
            _log.warning("feedback_sns_topic_unknown")
            raise ApiProblem(422, f"TopicArn: the topic is unknown. Add its ARN to {_SETTING}", field="TopicArn")
        if not _TOKEN.fullmatch(token):
            raise ApiProblem(422, "Token: is missing or invalid. Request the confirmation again", field="Token")
        query = urlencode({"Action": "ConfirmSubscription", "TopicArn": topic, "Token": token})
        try:
            result = str(self._fetch(f"https://{self._hosts[topic]}/?{query}"))
        except ProviderError as error:
            result = error.code
        if result != "200":
            _log.warning("feedback_sns_confirmation_failed", extra={"error": result})
            raise ApiProblem(
                503,
                f"SNS did not confirm the subscription ({result}). Request the confirmation again",
                retry_after_seconds=RETRY_AFTER_SECONDS,
            )
        _log.info("feedback_sns_subscription_confirmed")


def _derive_host(topic: str) -> str:
    found = _TOPIC_ARN.fullmatch(topic)
    if not found or found[1] not in _DOMAINS:
        raise ConfigurationError(
            f"{_SETTING}: {topic[:100]!r} is not a topic ARN. Use the form arn:aws:sns:eu-west-1:123456789012:NAME"
        )
    return f"sns.{found[2]}.{_DOMAINS[found[1]]}"
