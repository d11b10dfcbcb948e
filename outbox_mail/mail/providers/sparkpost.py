"""The SparkPost provider, ``sparkpost://api-key@``. See docs/reference/providers/sparkpost.md."""

from typing import Any, Final, Self
from urllib.parse import urlsplit

from outbox_mail.errors import ErrorClass, FailureScope, ProviderError
from outbox_mail.mail.providers.base import (
    ComposedEmail,
    ProviderCapabilities,
    RecipientOutcome,
    RecipientState,
    SendResult,
)
from outbox_mail.mail.providers.email_parts import split_email
from outbox_mail.mail.providers.http.error_rules import ErrorRule
from outbox_mail.mail.providers.http.options import parse_api_key, parse_http_options, reject_host_and_path
from outbox_mail.mail.providers.http.provider import (
    ApiRejection,
    ApiRequest,
    HttpProvider,
    derive_idempotency_token,
    encode_json,
)
from outbox_mail.mail.providers.quota import QUOTA_PAUSE_SECONDS
from outbox_mail.mail.providers.template_syntax import escape_sparkpost_headers
from outbox_mail.mail.providers.url import UrlOptions
from outbox_mail.net.http.response import HttpResponse
from outbox_mail.text import make_printable

_PATH: Final = "/api/v1/transmissions"
API_URLS: Final = {"us": "https://api.sparkpost.com", "eu": "https://api.eu.sparkpost.com"}


class SparkPostProvider(HttpProvider):
    """Sends raw MIME emails through SparkPost's Transmissions API.

    Each request carries one email and an idempotency token.
    """

    name = "sparkpost"
    capabilities = ProviderCapabilities(
        idempotency_seconds=24 * 3600,
        keeps_message_id=False,
        utf8_addresses=False,
        max_bytes=20_000_000,
    )
    api = API_URLS["us"]
    supports_forwarding = True
    smtp_only_headers = frozendict(
        {"X-MSYS-API": "For tags, pass tags and set forward_tags=true in the provider URL. Otherwise use SMTP"}
    )
    reuse_conflict_code = "1600"
    rules = (
        ErrorRule(
            error_class=ErrorClass.OPERATOR,
            codes=("7000", "7001"),
            meaning="the sending domain is unconfigured or blocked",
        ),
        ErrorRule(
            error_class=ErrorClass.UNAVAILABLE,
            codes=("2101", "2102"),
            meaning="the rolling hourly or daily limit is reached",
            pause_seconds=QUOTA_PAUSE_SECONDS,
        ),
        ErrorRule(
            error_class=ErrorClass.OPERATOR,
            status=420,
            meaning="the monthly or sandbox limit is reached",
            reach=FailureScope.ALL,
        ),
        ErrorRule(
            error_class=ErrorClass.UNAVAILABLE, codes=("1502",), meaning="the service is temporarily out of resources"
        ),
        ErrorRule(
            error_class=ErrorClass.UNKNOWN,
            status=409,
            codes=("1601",),
            meaning="an earlier request for the same email is in flight",
        ),
        ErrorRule(
            error_class=ErrorClass.PERMANENT,
            codes=(reuse_conflict_code,),
            meaning="an earlier attempt had other forwarding or tracking settings",
            hint="An earlier attempt may have been sent. Check the provider's activity log before resending the email",
            reach=FailureScope.ONE,
        ),
    )

    @classmethod
    def from_url(cls, url: str) -> Self:
        """Create the provider from a URL such as ``sparkpost://api-key@?region=us``.

        Raises ``ConfigurationError`` if the URL is invalid.
        """
        parts = urlsplit(url)
        reject_host_and_path(parts)
        query = UrlOptions(parts)
        region = query.choice("region", list(API_URLS), "us")
        options = parse_http_options(query, API_URLS[region], parse_api_key(parts))
        return cls(options).apply_remaining_options(query)

    def request(self, mail: ComposedEmail) -> ApiRequest:
        """Build the ``POST /api/v1/transmissions`` request."""
        payload = _build_payload(mail)
        body = encode_json(payload)
        headers = {
            "Content-Type": "application/json",
            "Authorization": self.options.key,
            "Idempotency-Key": str(derive_idempotency_token(mail, body)),
        }
        metadata, tags = self.forwarding.build_metadata(mail), self.forwarding.select_tags(mail)
        payload["content"]["email_rfc822"], variables = escape_sparkpost_headers(payload["content"]["email_rfc822"])
        if not variables and not metadata and not tags and mail.tracking is None:
            return ApiRequest(_PATH, headers, body)
        del body  # The body can be large, so release it before encoding another.
        if variables:
            payload["substitution_data"] = variables
        if metadata:
            payload["metadata"] = metadata
        if tags:
            payload["recipients"] = [recipient | {"tags": tags} for recipient in payload["recipients"]]
        if mail.tracking is not None:
            payload["options"] |= {"open_tracking": mail.tracking, "click_tracking": mail.tracking}
        return ApiRequest(_PATH, headers, encode_json(payload), lambda: encode_json(_build_payload(mail)))

    def refusal(self, answer: HttpResponse) -> ApiRejection | None:
        """Return an ``ApiRejection`` for a SparkPost error response, or None if the email was accepted."""
        if answer.accepted or _get_transmission_results(answer):
            return None
        error = _get_first_error(answer.object.get("errors"))
        message = " ".join(str(error[name]) for name in ("message", "description") if error.get(name))
        return self.classify_by_rules(answer, str(error.get("code") or ""), message or answer.text)

    def accepted(self, mail: ComposedEmail, answer: HttpResponse) -> SendResult:
        """Return a result in which every recipient is accepted, except those that SparkPost reports as rejected.

        If SparkPost does not list the rejected addresses, the result's ``remark`` says how many were rejected.
        """
        results = _get_transmission_results(answer)
        if not results:
            raise self.build_unreadable_response_error(answer)
        count = results.get("total_rejected_recipients")
        count = count if isinstance(count, int) else 0
        if results.get("total_accepted_recipients") == 0:
            rejected = dict.fromkeys(mail.recipients, "SparkPost accepted no recipient")
        else:
            rejected = _find_rejected_recipients(mail, results.get("rcpt_to_errors"))
        success = RecipientOutcome(RecipientState.ACCEPTED)
        return SendResult(
            {
                address: RecipientOutcome(RecipientState.REFUSED, "rejected", rejected[address])
                if address in rejected
                else success
                for address in mail.recipients
            },
            results["id"],
            remark=f"SparkPost rejected {count} of {len(mail.recipients)} recipients but did not list every rejected "
            "address"
            if count > len(rejected)
            else None,
        )


def _build_payload(mail: ComposedEmail) -> dict[str, Any]:
    try:
        data = mail.data.decode()
    except UnicodeDecodeError:
        raise ProviderError(
            "8bitmime_not_supported",
            "the email contains 8-bit data that is not UTF-8, which SparkPost does not accept. Encode the data "
            "as base64",
        ) from None
    return {
        # The email is already rendered, so braces are not template syntax. This option covers only the bodies.
        "options": {"transactional": True, "perform_substitutions": False},
        "recipients": _serialize_recipients(mail),
        "content": {"email_rfc822": data},
    }


def _get_transmission_results(answer: HttpResponse) -> dict[str, Any]:
    """Return the ``results`` object from a SparkPost response, or an empty dict if it has no transmission id."""
    results = answer.object.get("results")
    return results if isinstance(results, dict) and isinstance(results.get("id"), str) else {}


def _find_rejected_recipients(mail: ComposedEmail, errors: Any) -> dict[str, str]:
    """Map each recipient mentioned in ``errors`` to the error description."""
    entries = errors if isinstance(errors, list) else []
    messages = [make_printable(str(error.get("description"))) for error in entries if isinstance(error, dict)]
    return {
        address: message
        for message in messages
        for address in mail.recipients
        if address.lower() in message.lower().split()
    }


def _serialize_recipients(mail: ComposedEmail) -> list[dict[str, Any]]:
    parts = split_email(mail)
    visible = ", ".join(contact.address for contact in (*parts.to, *parts.cc))
    # All recipients see the same To header, which omits Bcc addresses.
    extra = {"header_to": visible} if visible else {}
    return [{"address": {"email": address, **extra}} for address in mail.recipients]


def _get_first_error(errors: Any) -> dict[str, Any]:
    first = errors[0] if isinstance(errors, list) and errors else None
    return first if isinstance(first, dict) else {}
