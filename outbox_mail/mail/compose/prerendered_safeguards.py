"""Apply the sender rules and the staging safeguards to the extra addresses of a prerendered email."""

from dataclasses import replace
from typing import Final

from outbox_mail.mail.addresses import parse_mailbox
from outbox_mail.mail.compose.content import RenderedContent
from outbox_mail.mail.sender_domains import SenderDomains
from outbox_mail.mail.staging_safeguards import StagingRestrictions, list_header_addresses

_SENDER_HEADERS: Final = frozenset({"sender", "return-path", "resent-from", "resent-sender"})


def remove_other_senders(content: RenderedContent) -> RenderedContent:
    """Remove the headers and the envelope sender that would contradict a replaced From. The null sender stays."""
    kept = [(name, value) for name, value in content.raw_headers if name.lower() not in {"from", *_SENDER_HEADERS}]
    return replace(content, raw_headers=kept, envelope_sender="" if content.envelope_sender == "" else None)


def restrict_to_sender_domains(content: RenderedContent, domains: SenderDomains) -> RenderedContent:
    """Remove an envelope sender whose domain is not allowed, so that the From address is used instead.

    Raises ``ComposeError`` if a header such as Sender has a domain that is not allowed.
    """
    if content.envelope_sender and not domains.is_allowed(content.envelope_sender):
        content = replace(content, envelope_sender=None)
    for name, value in content.raw_headers:
        if name.lower() in _SENDER_HEADERS:
            for address in list_header_addresses(value):
                domains.check_sender_allowed(address.lower())
    return content


def apply_staging_restrictions(
    content: RenderedContent, staging: StagingRestrictions, default_sender: str
) -> RenderedContent:
    """Remove recipient headers that contain an address that the staging restrictions do not allow.

    The envelope sender receives bounces, so it is replaced with ``default_sender`` if it is not allowed.
    """
    if content.envelope_sender and not staging.allows_recipient(content.envelope_sender):
        content = replace(content, envelope_sender=parse_mailbox(default_sender).envelope)
    return replace(content, raw_headers=[header for header in content.raw_headers if staging.allows_header(*header)])
