"""The Microsoft Graph provider, ``msgraph://mailbox@?tenant=…``. See docs/reference/providers/msgraph.md."""

import re
from base64 import b64encode
from collections.abc import Sequence
from dataclasses import replace
from typing import Final, Self
from urllib.parse import quote, unquote, urlsplit

from outbox_mail.config.toml_table import prefix_errors
from outbox_mail.errors import ConfigurationError, ErrorClass, FailureScope, Overload
from outbox_mail.mail.addresses import parse_mailbox
from outbox_mail.mail.addresses.header_format import format_address_header
from outbox_mail.mail.providers.base import ComposedEmail, Deadline, ProviderCapabilities, SendResult
from outbox_mail.mail.providers.email_parts import Contact, split_email
from outbox_mail.mail.providers.http.error_rules import ErrorRule
from outbox_mail.mail.providers.http.options import parse_http_options, validate_api_url
from outbox_mail.mail.providers.http.provider import ApiRejection, ApiRequest, HttpProvider
from outbox_mail.mail.providers.quota import QUOTA_PAUSE_SECONDS
from outbox_mail.mail.providers.url import UrlOptions
from outbox_mail.net.http.client import HttpClient
from outbox_mail.net.http.options import HttpOptions
from outbox_mail.net.http.response import HttpResponse
from outbox_mail.net.oauth import OAuthClient, OAuthGrant
from outbox_mail.text import mask_secrets

_HEADER_END: Final = re.compile(rb"\r\n(?![ \t])")
_REMOVED_HEADERS: Final = frozenset({b"to", b"cc", b"bcc", b"dkim-signature"})


class GraphProvider(HttpProvider):
    """Sends email as one Microsoft 365 mailbox through the ``sendMail`` action of Microsoft Graph."""

    name = "msgraph"
    # Not raw, because the recipient headers are rewritten. The size limit fits a 4 MB request after base64 encoding.
    capabilities = ProviderCapabilities(
        raw=False, keeps_message_id=False, utf8_addresses=False, max_recipients=500, max_bytes=3_000_000
    )
    api = "https://graph.microsoft.com"
    rules = (
        ErrorRule(
            error_class=ErrorClass.OPERATOR,
            codes=("ErrorAccessDenied",),
            meaning="the application is not allowed to send from the mailbox",
            hint="Grant the application the Mail.Send permission for this mailbox",
            reach=FailureScope.ALL,
        ),
        ErrorRule(
            error_class=ErrorClass.OPERATOR,
            codes=("ErrorInvalidUser", "MailboxNotEnabledForRESTAPI", "ResourceNotFound"),
            meaning="the mailbox does not exist or has no licence",
            hint="Check the mailbox in the provider URL",
            reach=FailureScope.ALL,
        ),
        ErrorRule(
            error_class=ErrorClass.OPERATOR,
            codes=("ErrorSendAsDenied",),
            meaning="the mailbox is not allowed to use the From address",
            hint="Use the mailbox's address as the From address",
        ),
        ErrorRule(
            error_class=ErrorClass.OPERATOR,
            codes=("ErrorQuotaExceeded",),
            meaning="the mailbox is full",
            hint="Delete emails from the mailbox's Sent Items folder",
            reach=FailureScope.ALL,
        ),
        ErrorRule(
            error_class=ErrorClass.UNAVAILABLE,
            codes=("ErrorExceededMessageLimit", "ErrorSubmissionQuotaExceeded"),
            meaning="the daily sending limit is reached",
            pause_seconds=QUOTA_PAUSE_SECONDS,
        ),
        ErrorRule(
            error_class=ErrorClass.UNAVAILABLE,
            status=429,
            words="concurrency",
            meaning="too many requests for the mailbox at the same time",
            overload=Overload.CONCURRENCY,
        ),
        ErrorRule(
            error_class=ErrorClass.PERMANENT,
            codes=("ErrorInvalidRecipients",),
            meaning="a recipient address is invalid",
            reach=FailureScope.ONE,
        ),
    )

    def __init__(self, options: HttpOptions, mailbox: str, grant: OAuthGrant) -> None:
        """Configure the provider without requesting a token. Raises ``ConfigurationError`` for an unreadable secret."""
        super().__init__(options)
        self._path = f"/v1.0/users/{quote(mailbox, safe='@')}/sendMail"
        with prefix_errors("provider URL: "):
            self.oauth_client = OAuthClient(grant, HttpClient(replace(options, api=grant.token_url)))

    @classmethod
    def from_url(cls, url: str) -> Self:
        """Create the provider from a URL such as ``msgraph://mailbox@?tenant=…&client_id=…&client_secret_file=…``.

        Raises ``ConfigurationError`` if the URL is invalid.
        """
        parts = urlsplit(url)
        mailbox = unquote(parts.username or "")
        if not mailbox.strip(".") or parts.password is not None or not parts.netloc.endswith("@") or parts.path:
            raise ConfigurationError(
                "provider URL: give the mailbox before an @, with no password, host or path, as in "
                "msgraph://shop%40example.com@?tenant=…"
            )
        query = UrlOptions(parts)
        options = parse_http_options(query, cls.api)
        return cls(options, mailbox, _parse_grant(query, options.api))

    def post_request(self, request: ApiRequest, deadline: Deadline) -> HttpResponse:
        """Post the request with an access token. If Graph rejects the token, try again with a new one."""

        def post(token: str) -> HttpResponse:
            headers = {**request.headers, "Authorization": f"Bearer {token}"}
            return HttpProvider.post_request(self, replace(request, headers=headers), deadline)

        return self.oauth_client.send_with_token(post, deadline)

    def request(self, mail: ComposedEmail) -> ApiRequest:
        """Build the ``POST /v1.0/users/<mailbox>/sendMail`` request, without its access token."""
        return ApiRequest(self._path, {"Content-Type": "text/plain"}, b64encode(_address_to_pending_recipients(mail)))

    def refusal(self, answer: HttpResponse) -> ApiRejection | None:
        """Return an ``ApiRejection`` for a Graph error response, or None if the email was accepted."""
        if answer.accepted:
            return None
        error = answer.object.get("error")
        fields = error if isinstance(error, dict) else {}
        message = mask_secrets(str(fields.get("message") or answer.text), self.oauth_client.secrets)
        rejection = self.classify_by_rules(answer, str(fields.get("code") or ""), message)
        return replace(rejection, code=re.sub(r"(?<=[a-z])(?=[A-Z])", "_", rejection.code.removeprefix("Error")))

    def accepted(self, mail: ComposedEmail, answer: HttpResponse) -> SendResult:
        """Return a result in which every recipient is accepted. Raises ``ProviderError`` unless the status is 202."""
        if answer.status != 202:
            raise self.build_unreadable_response_error(answer)
        # Graph returns no message id, but Microsoft's support can trace the request id.
        return SendResult.all_accepted(mail.recipients, answer.headers.get("request-id"))


def _parse_grant(query: UrlOptions, api: str) -> OAuthGrant:
    """Read the client credentials from the URL's remaining options, and reject any unknown option."""
    tenant = query.text("tenant", pattern=r"[A-Za-z0-9][A-Za-z0-9.-]*")
    client_id = query.text("client_id", pattern=r"[!-~]+")
    secret = query.secret("client_secret")
    token_url = query.text("token_url") or (tenant and f"https://login.microsoftonline.com/{tenant}/oauth2/v2.0/token")
    query.reject_unknown()
    if not token_url or client_id is None or secret is None:
        missing = "tenant" if not token_url else "client_id" if client_id is None else "client_secret_file"
        raise ConfigurationError(f"provider URL: a required option is missing. Add {missing}=…")
    validate_api_url(token_url, "token_url")
    return OAuthGrant(
        token_url, scope=f"{api}/.default", client_id=client_id, client_secret=secret, keeps_earlier_tokens=True
    )


def _address_to_pending_recipients(mail: ComposedEmail) -> bytes:
    """Return the email with To, Cc and Bcc headers that list exactly the recipients it still has to be sent to.

    Graph has no envelope. It delivers to every address in these headers, and removes the Bcc header.
    """
    parts = split_email(mail)
    head, _, body = mail.data.partition(b"\r\n\r\n")
    kept = [line for line in _HEADER_END.split(head) if line.partition(b":")[0].lower() not in _REMOVED_HEADERS]
    lists = (("To", parts.to), ("Cc", parts.cc), ("Bcc", parts.bcc))
    # The composer writes the recipients directly after From, which is the first header.
    kept[1:1] = [_format_recipients(name, contacts) for name, contacts in lists if contacts]
    return b"\r\n".join([*kept, b"", body])


def _format_recipients(name: str, contacts: Sequence[Contact]) -> bytes:
    mailboxes = [replace(parse_mailbox(contact.address), display_name=contact.name) for contact in contacts]
    return format_address_header(name, mailboxes).removesuffix("\r\n").encode()
