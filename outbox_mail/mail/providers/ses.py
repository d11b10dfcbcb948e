"""Amazon SES: ``ses://region``. Facts and their sources: docs/reference/providers/ses.md."""

from __future__ import annotations

import re
import threading
from dataclasses import replace
from typing import Any, Final, Self
from urllib.parse import unquote, urlsplit

import botocore.session
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from botocore.exceptions import ClientError

from outbox_mail.errors import ConfigurationError, ErrorClass, ProviderError, Reach
from outbox_mail.mail.providers.base import Capabilities, Composed, SendResult
from outbox_mail.mail.providers.http.error_rules import Rule
from outbox_mail.mail.providers.http.options import http_options
from outbox_mail.mail.providers.http.provider import HttpProvider, Refusal, Request, base64_text, json_bytes
from outbox_mail.mail.providers.quota import QUOTA_SECONDS
from outbox_mail.mail.providers.url import Query, credentials_of, refuse_path
from outbox_mail.net.http.options import HttpOptions
from outbox_mail.net.http.response import Answer
from outbox_mail.outbox.deliver.pre_send_errors import guard_unsent
from outbox_mail.text import printable

_PATH: Final = "/v2/email/outbound-emails"
_REGION: Final = re.compile(r"[a-z]{2}(?:-[a-z]+){1,3}-\d{1,2}")
_THROTTLING: Final = ("Throttling", "ThrottlingException", "TooManyRequestsException")


class SesProvider(HttpProvider):
    """Amazon SES v2 with raw mails, one a request.

    botocore finds the keys and signs; the requests go as those of all providers do, under the send's deadline.
    """

    name = "ses"
    capabilities = Capabilities(
        keeps_message_id=False,
        utf8_addresses=False,
        max_recipients=50,
        max_bytes=40_000_000,
    )
    rules = (
        Rule(
            error_class=ErrorClass.OPERATOR,
            codes=(
                "ExpiredTokenException",
                "IncompleteSignature",
                "InvalidClientTokenId",
                "InvalidSignatureException",
                "MissingAuthenticationTokenException",
                "NotAuthorized",
                "OptInRequired",
                "RequestExpired",
                "SignatureDoesNotMatch",
                "UnrecognizedClientException",
            ),
            meaning="the keys, or this machine's clock",
            reach=Reach.ALL,
        ),
        Rule(
            error_class=ErrorClass.OPERATOR,
            codes=("AccountSuspendedException", "SendingPausedException", "LimitExceededException"),
            meaning="the account may not send",
            reach=Reach.ALL,
        ),
        Rule(
            error_class=ErrorClass.OPERATOR,
            codes=("AccessDeniedException", "MailFromDomainNotVerifiedException", "NotFoundException"),
            meaning="a right, the sender's identity or the configuration set",
        ),
        Rule(
            error_class=ErrorClass.OPERATOR,
            codes=("MessageRejected",),
            words="not verified",
            meaning="the sender is not verified; in the sandbox, the recipient",
        ),
        Rule(
            error_class=ErrorClass.UNAVAILABLE,
            codes=_THROTTLING,
            words="quota",
            meaning="the quota of 24 hours is spent; it comes back little by little",
            pause_seconds=QUOTA_SECONDS,
        ),
        Rule(error_class=ErrorClass.UNAVAILABLE, codes=_THROTTLING, meaning="too high a rate", pause_seconds=1.0),
        Rule(error_class=ErrorClass.UNAVAILABLE, codes=("ServiceUnavailable",), meaning="the service is down"),
        Rule(
            error_class=ErrorClass.TRANSIENT,
            codes=("InternalFailure", "InternalServiceErrorException"),
            meaning="the server's fault, perhaps with this mail alone",
        ),
    )

    def __init__(
        self,
        options: HttpOptions,
        region: str,
        *,
        access_key: str | None = None,
        configuration_set: str | None = None,
    ) -> None:
        """``access_key`` with ``options.key`` as its secret; None: AWS's own chain of environment, profile and role."""
        super().__init__(options)
        self._region = region
        self._configuration_set = configuration_set
        self._credentials: Any = Credentials(access_key, options.key) if access_key else None
        self._lock = threading.Lock()

    @classmethod
    def from_url(cls, url: str) -> Self:
        """From ``ses://eu-west-1`` or ``ses://access-key:secret@eu-west-1``; raises ``ConfigurationError``."""
        parts = urlsplit(url)
        refuse_path(parts)
        region = parts.netloc.rpartition("@")[2]
        if not _REGION.fullmatch(region):
            raise ConfigurationError("provider URL: name the region: ses://eu-west-1")
        access_key, secret = credentials_of(parts)
        query = Query(parts)
        configuration_set = query.text("configuration_set", pattern=r"[A-Za-z0-9_-]{1,64}")
        options = http_options(query, f"https://email.{region}.amazonaws.com", unquote(secret or ""))
        query.refuse_the_rest()
        return cls(options, region, access_key=access_key, configuration_set=configuration_set)

    def request(self, mail: Composed) -> Request:
        """``POST /v2/email/outbound-emails``, signed (Signature Version 4)."""
        payload: dict[str, Any] = {
            "Destination": {"ToAddresses": list(mail.recipients)},
            "Content": {"Raw": {"Data": base64_text(mail.data)}},
        }
        if self._configuration_set:
            payload["ConfigurationSetName"] = self._configuration_set
        body = json_bytes(payload)
        unsigned = AWSRequest("POST", self.options.api + _PATH, data=body, headers={"Content-Type": "application/json"})
        with guard_unsent(connecting=True):
            SigV4Auth(self._keys(), "ses", self._region).add_auth(unsigned)
        return Request(_PATH, dict(unsigned.headers.items()), body)

    def refusal(self, answer: Answer) -> Refusal | None:
        """By the type of the exception, else by status; an identity that is not verified is nobody's mail's fault."""
        if answer.accepted:
            return None
        kind = answer.headers.get("x-amzn-errortype") or str(answer.object.get("__type") or "")
        kind = kind.partition(":")[0].rpartition("#")[2]
        words = str(answer.object.get("message") or answer.object.get("Message") or answer.text)
        return replace(self.judged(answer, kind, words), code=_snake(kind))

    def accepted(self, mail: Composed, answer: Answer) -> SendResult:
        """All."""
        id_ = answer.object.get("MessageId")
        if not isinstance(id_, str) or not id_:
            raise self.unreadable(answer)
        return SendResult.all_accepted(mail.recipients, id_)

    def _keys(self) -> Any:
        """What signs now. Roles' keys run out, and botocore fetches new ones in time."""
        try:
            with self._lock:
                if self._credentials is None:
                    self._credentials = botocore.session.Session().get_credentials()
                keys = self._credentials and self._credentials.get_frozen_credentials()
        except Exception as error:  # noqa: BLE001 - credential sources also raise OSError, ValueError and RuntimeError
            code = error.response.get("Error", {}).get("Code") if isinstance(error, ClientError) else None
            reason = printable(str(code or type(error).__name__))
            raise ProviderError(
                "ses_credentials_failed",
                f"AWS credentials could not be loaded ({reason}). Check the role or profile",
                error_class=ErrorClass.OPERATOR,
                reach=Reach.ALL,
            ) from None
        if keys is None:
            raise ProviderError(
                "ses_credentials_missing",
                "there are no AWS credentials. Give a role, a profile, or ses://access-key:secret@region",
                error_class=ErrorClass.OPERATOR,
                reach=Reach.ALL,
            )
        return keys


def _snake(kind: str) -> str:
    return re.sub(r"(?<=[a-z])(?=[A-Z])", "_", kind.removesuffix("Exception")).lower()
