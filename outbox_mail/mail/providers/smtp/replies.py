"""What a server's replies mean. Whatever they hold was written by a stranger."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from functools import cached_property
from typing import Final

from outbox_mail.errors import ErrorClass
from outbox_mail.mail.providers.response_redaction import EchoFilter
from outbox_mail.mail.providers.smtp.classify import OF_ALL_MAIL, Fault, Stage, fault_of
from outbox_mail.text import printable

_NO_EMAIL: Final = EchoFilter()
_LONGEST_HINT_SECONDS: Final = 24 * 3600.0
_ENHANCED: Final = re.compile(r"([245]\.\d{1,3}\.\d{1,3})(?:\s|$)")
_WAIT: Final = re.compile(
    r"\b(?:in|after|for|wait|next)\s+(\d{1,6})\s*(s|m|h)(?:ecs?|econds?|ins?|inutes?|ours?)?\b", re.IGNORECASE
)
_CLOCK: Final = re.compile(r"\b(?:in|after|for|wait)\s+(\d{1,2}):([0-5]\d):([0-5]\d)\b", re.IGNORECASE)
_UNIT_SECONDS: Final = {"s": 1.0, "m": 60.0, "h": 3600.0}
# 552 and 554 are meant for good, and used for "not now" by servers without a better word.
_LATER: Final = re.compile(
    r"try (?:again )?later|try again in|temporar|over ?quota|quota exceeded|exceeded .{0,30}quota|mailbox (?:is )?full"
    r"|insufficient (?:system )?storage|out of storage|throttl|rate.?limit|grey-?list|defer|per (?:hour|day)\b",
    re.IGNORECASE,
)
_QUEUED: Final = (
    re.compile(r"queued as ([\w.+@:/-]{3,128})", re.IGNORECASE),
    re.compile(r"\bid=([\w.+@:/-]{3,128})", re.IGNORECASE),
    re.compile(r"\bInternalId=(\d{1,32})", re.IGNORECASE),
    re.compile(r"(?:2\.0\.0 )?Ok:? ([\w.+@-]{16,128})$", re.IGNORECASE),
    re.compile(r"2\.0\.0 ([\w-]{10,64}) Message accepted", re.IGNORECASE),
)


@dataclass(frozen=True)
class Reply:
    """One reply, of one or several lines."""

    code: int
    raw: bytes
    """The lines after their codes, joined by LF."""
    echoes: EchoFilter = field(default=_NO_EMAIL, repr=False, compare=False)
    """The filter for the email that this reply is about."""

    @property
    def positive(self) -> bool:
        """2yz."""
        return 200 <= self.code < 300

    @property
    def negative(self) -> bool:
        """4yz or 5yz. What is neither this nor ``positive`` has no place outside DATA and AUTH."""
        return 400 <= self.code < 600

    @property
    def text(self) -> str:
        """The words, on one line, bounded, with nothing that a terminal or a log could take for more than words."""
        return printable(self.raw.decode("utf-8", "replace"))

    @cached_property
    def wording(self) -> str:
        """The text without anything user-supplied. Patterns are matched against this, never against ``text``."""
        return self.echoes.strip(self.text)


def enhanced_code(reply: Reply) -> str:
    """The status code of RFC 3463 at the start of the text, or nothing."""
    found = _ENHANCED.match(reply.text)
    return found.group(1) if found else ""


def class_of(reply: Reply, stage: Stage) -> ErrorClass:
    """What a 4yz or 5yz reply means for the message (at RCPT: for this one recipient): whose fault it is, and for good?

    Permanent and transient are as in RFC 5321 §4.2.1, with these exceptions. 552 at RCPT means "too many recipients"
    (RFC 5321 §4.5.3.1.10) or a full mailbox, and waits; 552 and 554 elsewhere wait if their words say so. At RCPT a
    refusal to relay counts for the recipient alone: one odd address must not stop everybody's mail.
    """
    fault = fault_of(reply.code, reply.wording, stage)
    if fault in OF_ALL_MAIL:
        return ErrorClass.UNAVAILABLE
    if fault is Fault.OPERATOR:
        return ErrorClass.OPERATOR
    if reply.code < 500 or (reply.code in {552, 554} and _is_for_now(reply, stage)):
        return ErrorClass.TRANSIENT
    return ErrorClass.PERMANENT


def _is_for_now(reply: Reply, stage: Stage) -> bool:
    enhanced = enhanced_code(reply)
    if reply.code == 552:
        if enhanced in {"5.2.3", "5.3.4"}:  # too large for the mailbox, for the system
            return False
        if stage is Stage.RCPT or enhanced == "5.2.2":
            return True
    return _LATER.search(reply.wording) is not None


def wait_hint_seconds(reply: Reply) -> float | None:
    """How long a reply asks to wait ("try again in 300 seconds", "come back in 00:04:59"), a day at most."""
    text = reply.wording
    if found := _CLOCK.search(text):
        hours, minutes, seconds = (int(part) for part in found.groups())
        hint = hours * 3600.0 + minutes * 60.0 + seconds
    elif found := _WAIT.search(text):
        hint = int(found.group(1)) * _UNIT_SECONDS[found.group(2).lower()]
    else:
        return None
    return min(hint, _LONGEST_HINT_SECONDS) or None


def queue_id(reply: Reply) -> str | None:
    """The server's own name for the mail, as Postfix, Exim, Sendmail, Exchange and SES write it; None if not seen."""
    text = reply.text
    return next((found.group(1) for pattern in _QUEUED if (found := pattern.search(text))), None)
