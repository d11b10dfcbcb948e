"""The Mailgun provider, ``mailgun://api-key@domain``. See docs/reference/providers/mailgun.md."""

import re
from dataclasses import replace
from hashlib import sha256
from typing import Final, Self
from urllib.parse import urlsplit

from outbox_mail.errors import ConfigurationError, ErrorClass, FailureScope
from outbox_mail.mail.providers.base import ComposedEmail, ProviderCapabilities, SendResult
from outbox_mail.mail.providers.http.error_rules import ErrorRule
from outbox_mail.mail.providers.http.options import parse_api_key, parse_http_options
from outbox_mail.mail.providers.http.provider import ApiRejection, ApiRequest, HttpProvider, encode_base64
from outbox_mail.mail.providers.quota import QUOTA_PAUSE_SECONDS
from outbox_mail.mail.providers.url import UrlOptions, reject_path
from outbox_mail.net.http.options import HttpOptions
from outbox_mail.net.http.refusals import get_pause_seconds
from outbox_mail.net.http.response import HttpResponse

API_URLS: Final = {"us": "https://api.mailgun.net", "eu": "https://api.eu.mailgun.net"}
_DOMAIN: Final = re.compile(r"[A-Za-z0-9](?:[A-Za-z0-9-]*[A-Za-z0-9])?(?:\.[A-Za-z0-9-]+)+")


class MailgunProvider(HttpProvider):
    """Sends email through Mailgun's MIME API, one email per request."""

    name = "mailgun"
    capabilities = ProviderCapabilities(utf8_addresses=False, max_recipients=1000, max_bytes=25_000_000)
    api = API_URLS["us"]
    supports_forwarding = True
    rules = (
        ErrorRule(
            error_class=ErrorClass.OPERATOR,
            status=404,
            words="domain not found",
            meaning="the account has no such domain in this region",
            hint="Check the domain in the provider URL, or set its region with ?region=eu or ?region=us",
            reach=FailureScope.ALL,
        ),
        ErrorRule(
            error_class=ErrorClass.OPERATOR,
            status=200,
            words="mailgun magnificent api",
            meaning="the URL is not an API endpoint",
            hint="Check ?api=… in the provider URL",
            reach=FailureScope.ALL,
        ),
        ErrorRule(
            error_class=ErrorClass.UNAVAILABLE,
            status=420,
            meaning="the domain's sending limit is reached; sending pauses until the stated time",
            pause_seconds=QUOTA_PAUSE_SECONDS,
        ),
    )

    def __init__(self, options: HttpOptions, domain: str) -> None:
        """Configure the provider. ``domain`` is a sending domain that is registered in the Mailgun account."""
        super().__init__(options)
        self._path = f"/v3/{domain}/messages.mime"

    @classmethod
    def from_url(cls, url: str) -> Self:
        """Create the provider from a URL such as ``mailgun://api-key@domain?region=us``.

        Raises ``ConfigurationError`` if the URL is invalid.
        """
        parts = urlsplit(url)
        reject_path(parts)
        domain = parts.netloc.rpartition("@")[2]
        if not _DOMAIN.fullmatch(domain):
            raise ConfigurationError(
                "provider URL: the sending domain is missing or invalid. Use the form mailgun://key@mg.example.com"
            )
        query = UrlOptions(parts)
        region = query.choice("region", list(API_URLS), "us")
        options = parse_http_options(query, API_URLS[region], parse_api_key(parts))
        return cls(options, domain).apply_remaining_options(query)

    def request(self, mail: ComposedEmail) -> ApiRequest:
        """Build the ``POST /v3/<domain>/messages.mime`` form, containing the recipients and the raw email."""
        # Use a hash as the boundary: it is deterministic and cannot occur in the email itself.
        boundary = f"form-{sha256(mail.data).hexdigest()[:40]}".encode()
        fields = [b'"to"\r\n\r\n%b' % address.encode() for address in mail.recipients]
        fields += [f'"{name}"\r\n\r\n{value}'.encode() for name, value in self._list_optional_fields(mail)]
        fields.append(b'"message"; filename="message.eml"\r\nContent-Type: message/rfc822\r\n\r\n%b' % mail.data)
        body = b"".join(
            [
                *(b"--%b\r\nContent-Disposition: form-data; name=%b\r\n" % (boundary, field) for field in fields),
                b"--%b--\r\n" % boundary,
            ]
        )
        headers = {
            "Content-Type": f"multipart/form-data; boundary={boundary.decode()}",
            "Authorization": f"Basic {encode_base64(f'api:{self.options.key}'.encode())}",
        }
        return ApiRequest(self._path, headers, body)

    def _list_optional_fields(self, mail: ComposedEmail) -> list[tuple[str, str]]:
        fields = [(f"v:{name}", value) for name, value in self.forwarding.build_metadata(mail).items()]
        fields += [("o:tag", tag) for tag in self.forwarding.select_tags(mail, 3)]
        if mail.tracking is not None:
            value = "yes" if mail.tracking else "no"
            fields += [(name, value) for name in ("o:tracking", "o:tracking-clicks", "o:tracking-opens")]
        return fields

    def refusal(self, answer: HttpResponse) -> ApiRejection | None:
        """Return an ``ApiRejection`` for a Mailgun error response, or None if the response reports no error.

        An unrecognised 404 with a JSON body is treated as transient, because Mailgun is eventually consistent.
        """
        if answer.accepted and answer.object.get("id"):
            return None
        message = str(answer.object.get("message") or answer.text)
        refusal = self.classify_by_rules(answer, "", message)
        if answer.accepted:
            return refusal if refusal.hint else None
        if answer.status == 404 and answer.object and not refusal.hint:
            return replace(refusal, error_class=ErrorClass.TRANSIENT, reach=None)
        if get_pause_seconds(answer):
            # The stated time replaces the rule's default delay.
            return replace(refusal, pause_seconds=0.0)
        return refusal

    def accepted(self, mail: ComposedEmail, answer: HttpResponse) -> SendResult:
        """Convert a successful Mailgun response to a ``SendResult`` in which every recipient is accepted."""
        id_ = answer.object.get("id")
        if not isinstance(id_, str) or not id_:
            raise self.build_unreadable_response_error(answer)
        return SendResult.all_accepted(mail.recipients, id_.strip("<>"))
