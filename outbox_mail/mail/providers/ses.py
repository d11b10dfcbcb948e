"""The Amazon SES provider, ``ses://region``. See docs/reference/providers/ses.md."""

import re
import threading
from contextlib import closing
from dataclasses import replace
from typing import Any, Final, Self
from urllib.parse import unquote, urlsplit

import botocore.session
from botocore import UNSIGNED
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.config import Config
from botocore.credentials import Credentials
from botocore.exceptions import BotoCoreError, ClientError, ConfigNotFound, ProfileNotFound

from outbox_mail.errors import ConfigurationError, ErrorClass, FailureScope, Overload, ProviderError
from outbox_mail.mail.providers.base import ComposedEmail, ProviderCapabilities, SendResult
from outbox_mail.mail.providers.http.error_rules import ErrorRule
from outbox_mail.mail.providers.http.options import parse_http_options, validate_api_url
from outbox_mail.mail.providers.http.provider import ApiRejection, ApiRequest, HttpProvider, encode_base64, encode_json
from outbox_mail.mail.providers.quota import QUOTA_PAUSE_SECONDS
from outbox_mail.mail.providers.url import UrlOptions, parse_credentials, reject_path
from outbox_mail.net.http.options import HttpOptions
from outbox_mail.net.http.response import HttpResponse
from outbox_mail.outbox.deliver.pre_send_errors import translate_pre_send_errors
from outbox_mail.text import make_printable

_PATH: Final = "/v2/email/outbound-emails"
REGION: Final = re.compile(r"[a-z]{2,4}(?:-[a-z]+){1,3}-\d{1,2}")
_S3_ERROR: Final = re.compile(r"(?:<\?xml[^>]*> ?)?<Error>")
_THROTTLING_CODES: Final = ("Throttling", "ThrottlingException", "TooManyRequestsException")

ENDPOINT_ADVICE: Final = (
    "If AWS_ENDPOINT_URL is meant for attachment storage, rename it to AWS_ENDPOINT_URL_S3. Otherwise correct the AWS "
    "setting, or set the endpoint with the api option"
)
_SOURCE: Final = "the SES endpoint from AWS_ENDPOINT_URL_SESV2, AWS_ENDPOINT_URL or the AWS profile"


class SesProvider(HttpProvider):
    """Sends raw MIME emails through the Amazon SES v2 API, one email per request.

    botocore is used only to find the endpoint and credentials, and to sign requests. Requests are sent with
    ``HttpClient``, which enforces the send deadline.
    """

    name = "ses"
    capabilities = ProviderCapabilities(
        keeps_message_id=False,
        utf8_addresses=False,
        max_recipients=50,
        max_bytes=40_000_000,
    )
    supports_forwarding = True
    rules = (
        ErrorRule(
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
            meaning="the credentials are invalid or the system clock is wrong",
            reach=FailureScope.ALL,
        ),
        ErrorRule(
            error_class=ErrorClass.OPERATOR,
            codes=("AccountSuspendedException", "SendingPausedException", "LimitExceededException"),
            meaning="the account is not allowed to send",
            reach=FailureScope.ALL,
        ),
        ErrorRule(
            error_class=ErrorClass.OPERATOR,
            codes=("AccessDeniedException", "MailFromDomainNotVerifiedException", "NotFoundException"),
            meaning="missing permission, sending identity or configuration set",
        ),
        ErrorRule(
            error_class=ErrorClass.OPERATOR,
            codes=("MessageRejected",),
            words="not verified",
            meaning="the From address or, in the sandbox, the recipient is not verified",
        ),
        ErrorRule(
            error_class=ErrorClass.UNAVAILABLE,
            codes=_THROTTLING_CODES,
            words="quota",
            meaning="the rolling 24-hour quota is exhausted",
            pause_seconds=QUOTA_PAUSE_SECONDS,
        ),
        ErrorRule(
            error_class=ErrorClass.UNAVAILABLE,
            codes=_THROTTLING_CODES,
            meaning="rate limit exceeded",
            overload=Overload.RATE,
        ),
        ErrorRule(error_class=ErrorClass.UNAVAILABLE, codes=("ServiceUnavailable",), meaning="the service is down"),
        ErrorRule(
            error_class=ErrorClass.TRANSIENT,
            codes=("InternalFailure", "InternalServiceErrorException"),
            meaning="server error, possibly specific to this email",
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
        """Configure the provider for an AWS region.

        If ``access_key`` is given, ``options.key`` must be the matching secret access key. Otherwise the default AWS
        credential chain is used.
        """
        super().__init__(options)
        self._region = region
        self._configuration_set = configuration_set
        self._credentials: Any = Credentials(access_key, options.key) if access_key else None
        self._lock = threading.Lock()

    @classmethod
    def from_url(cls, url: str) -> Self:
        """Create the provider from a URL such as ``ses://[access-key:secret@]eu-west-1``.

        Raises ``ConfigurationError`` if the URL is invalid.
        """
        parts = urlsplit(url)
        reject_path(parts)
        region = parts.netloc.rpartition("@")[2]
        if not REGION.fullmatch(region):
            raise ConfigurationError("provider URL: the region is missing or invalid. Use the form ses://eu-west-1")
        access_key, secret = parse_credentials(parts)
        query = UrlOptions(parts)
        configuration_set = query.text("configuration_set", pattern=r"[A-Za-z0-9_-]{1,64}")
        default_api = "" if query.has_any_option({"api"}) else resolve_ses_endpoint(region)
        options = parse_http_options(query, default_api, unquote(secret or ""))
        provider = cls(options, region, access_key=access_key, configuration_set=configuration_set)
        return provider.apply_remaining_options(query)

    def request(self, mail: ComposedEmail) -> ApiRequest:
        """Build the ``POST /v2/email/outbound-emails`` request and sign it with Signature Version 4."""
        payload: dict[str, Any] = {
            "Destination": {"ToAddresses": list(mail.recipients)},
            "Content": {"Raw": {"Data": encode_base64(mail.data)}},
        }
        if self._configuration_set:
            payload["ConfigurationSetName"] = self._configuration_set
        if tags := self.forwarding.build_named_tags(mail):
            payload["EmailTags"] = [{"Name": name, "Value": value} for name, value in tags.items()]
        if mail.tracking is not None:
            state = "ENABLED" if mail.tracking else "DISABLED"
            payload["ConfigurationOverrides"] = {
                "Tracking": {"OpenTrackingEnabled": state, "ClickTrackingEnabled": state}
            }
        body = encode_json(payload)
        unsigned = AWSRequest("POST", self.options.api + _PATH, data=body, headers={"Content-Type": "application/json"})
        with translate_pre_send_errors(connecting=True):
            SigV4Auth(self._load_credentials(), "ses", self._region).add_auth(unsigned)
        return ApiRequest(_PATH, dict(unsigned.headers.items()), body)

    def refusal(self, answer: HttpResponse) -> ApiRejection | None:
        """Return an ``ApiRejection`` for an SES error response, or None if the email was accepted."""
        if answer.accepted:
            return None
        if _S3_ERROR.match(answer.text):
            return ApiRejection(
                ErrorClass.OPERATOR,
                "",
                f"{self.options.api} is an S3 endpoint, not an SES endpoint",
                reach=FailureScope.ALL,
                hint=ENDPOINT_ADVICE,
            )
        kind = answer.headers.get("x-amzn-errortype") or str(answer.object.get("__type") or "")
        kind = kind.partition(":")[0].rpartition("#")[2]
        message = str(answer.object.get("message") or answer.object.get("Message") or answer.text)
        return replace(self.classify_by_rules(answer, kind, message), code=_to_snake_case(kind))

    def accepted(self, mail: ComposedEmail, answer: HttpResponse) -> SendResult:
        """Convert a successful SES response to a ``SendResult`` in which every recipient is accepted."""
        id_ = answer.object.get("MessageId")
        if not isinstance(id_, str) or not id_:
            raise self.build_unreadable_response_error(answer)
        return SendResult.all_accepted(mail.recipients, id_)

    def _load_credentials(self) -> Any:
        """Return the current credentials. botocore refreshes role credentials before they expire."""
        try:
            with self._lock:
                if self._credentials is None:
                    self._credentials = botocore.session.Session().get_credentials()
                keys = self._credentials and self._credentials.get_frozen_credentials()
        except Exception as error:  # noqa: BLE001 - credential sources also raise OSError, ValueError and RuntimeError
            code = error.response.get("Error", {}).get("Code") if isinstance(error, ClientError) else None
            reason = make_printable(str(code or type(error).__name__))
            raise ProviderError(
                "ses_credentials_failed",
                f"AWS credentials could not be loaded ({reason}). Check the IAM role or AWS profile that this "
                "process uses",
                error_class=ErrorClass.OPERATOR,
                reach=FailureScope.ALL,
            ) from None
        if keys is None:
            raise ProviderError(
                "ses_credentials_missing",
                "no AWS credentials were found. Use an IAM role, an AWS profile or ses://access-key:secret@region",
                error_class=ErrorClass.OPERATOR,
                reach=FailureScope.ALL,
            )
        return keys


def _to_snake_case(kind: str) -> str:
    return re.sub(r"(?<=[a-z])(?=[A-Z])", "_", kind.removesuffix("Exception")).lower()


def resolve_ses_endpoint(region: str) -> str:
    """Return the API's base URL, without connecting or loading credentials.

    The result depends on the region's partition, the ``AWS_*`` environment variables and the AWS profile. Raises
    ``ConfigurationError`` if they give no usable URL.
    """
    try:
        try:
            endpoint = _read_endpoint(botocore.session.Session(), region)
        except ProfileNotFound, ConfigNotFound:
            # Only processes that send need the profile, and they report its absence when they load credentials.
            endpoint = _read_endpoint(botocore.session.Session({"profile": (None, None, None, None)}), region)
        return validate_api_url(endpoint, _SOURCE)
    except (BotoCoreError, ValueError, ConfigurationError) as error:
        # The messages of botocore may quote a URL that contains credentials.
        problem = (
            str(error)
            if isinstance(error, ConfigurationError)
            else f"provider URL: {_SOURCE} could not be determined ({type(error).__name__})"
        )
        raise ConfigurationError(f"{problem}. {ENDPOINT_ADVICE}") from None


def _read_endpoint(session: Any, region: str) -> str:
    # The "auto" defaults mode would query the instance metadata service.
    config = Config(signature_version=UNSIGNED, defaults_mode="legacy")
    with closing(session.create_client("sesv2", region, config=config)) as client:
        return str(client.meta.endpoint_url)
