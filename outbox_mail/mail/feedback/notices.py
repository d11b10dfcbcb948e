"""Read the human-readable notice in a bounce, which is all that a non-standard report contains."""

import re
from itertools import islice, pairwise
from typing import Final

from outbox_mail.mail.addresses.normalize import normalize_recipient
from outbox_mail.mail.feedback.model import FeedbackKind

_MAX_ADDRESSES: Final = 1000
_MAX_EXCERPT_CHARS: Final = 1000

_MAIL_SYSTEM: Final = re.compile(r"\b(?:mailer.?daemon|post.?master)\b|<>", re.IGNORECASE)
_BOUNCE_SUBJECT: Final = re.compile(
    r"undeliver|returned mail|failure notice|(?:mail |message )?delivery (?:fail|status|has failed)", re.IGNORECASE
)
_REPLY_SUBJECT: Final = re.compile(
    r"(?:re|fwd?|auto|read):|auto\w*[ -]?(?:reply|response)|out of (?:the )?office|success"
    r"|delivered:|relayed:|return receipt|delivery status notification \((?:success|relay)",
    re.IGNORECASE,
)
_DELAY: Final = re.compile(
    r"\bdelayed\b|\(delay\)|warning (?:message )?only|only a (?:temporary|warning)|not yet been delivered"
    r"|will (?:be retried|(?:keep|continue) (?:to )?(?:re)?try)",
    re.IGNORECASE,
)
_RETURNED_HEADER: Final = re.compile(
    r"^[ \t>|]*(?:received|return-path|message-id|dkim-signature|from|to|cc|subject):", re.IGNORECASE | re.MULTILINE
)
_ADDRESS: Final = re.compile(r"(?<![\w.+=&%'-])[\w.+=&%'-]{1,64}@[\w-]+(?:\.[\w-]+)+")
_SENDER_REJECTED: Final = re.compile(r">?:\s+sender\s+address\s+rejected", re.IGNORECASE)
_PARAGRAPH_END: Final = re.compile(r"\n[ \t]*\n")


def is_bounce(sender: str, subject: str) -> bool:
    """Return whether the From or Subject header is typical of a bounce."""
    return bool(_MAIL_SYSTEM.search(sender) or _BOUNCE_SUBJECT.match(subject))


def is_reply(subject: str) -> bool:
    """Return whether a Subject header is that of a reply, a receipt or a forwarded email."""
    return _REPLY_SUBJECT.match(subject) is not None


def remove_returned_email(text: str) -> str:
    """Return the text before the quoted email, which names every recipient and may contain secrets."""
    return _RETURNED_HEADER.split(text, maxsplit=1)[0]


def find_notice_kind(notice: str) -> FeedbackKind:
    """Return whether a notice reports a delay or a failure. Free text is too unreliable to suppress an address."""
    return FeedbackKind.DEFERRED if _DELAY.search(notice) else FeedbackKind.SOFT_BOUNCE


def find_explanations(notice: str) -> dict[str, str]:
    """Map each normalized address in a notice to the rest of its paragraph, up to the next different address."""
    # The address of a rejected sender is part of the explanation for a recipient.
    mentions = [
        (found.start(), normalize_recipient(found[0]))
        for found in _ADDRESS.finditer(notice)
        if not _SENDER_REJECTED.match(notice, found.end())
    ]
    explanations: dict[str, str] = {}
    for (start, address), (end, _) in islice(pairwise([*mentions, (len(notice), "")]), _MAX_ADDRESSES):
        excerpt = _PARAGRAPH_END.split(notice[start:end], maxsplit=1)[0]
        explanations[address] = " ".join(f"{explanations.get(address, '')} {excerpt}".split())[:_MAX_EXCERPT_CHARS]
    return explanations
