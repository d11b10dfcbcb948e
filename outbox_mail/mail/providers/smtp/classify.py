"""Whose fault it is when a mail server says no: the table that decides, read from top to bottom.

Servers say the same thing with different codes, and different things with the same code. A recipient-specific enhanced
status code (RFC 3463) counts first, then the wording, then any other enhanced code, then the reply code and command.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from enum import StrEnum
from typing import Final


class Stage(StrEnum):
    """Which command was answered."""

    CONNECT = "the connection"
    AUTH = "AUTH"
    MAIL = "MAIL"
    RCPT = "RCPT"
    DATA = "DATA"


class Fault(StrEnum):
    """Who has to change something before such a mail can pass. The value is how the documentation calls it."""

    MESSAGE = "the mail"
    RECIPIENT = "the recipient"
    QUOTA = "the account: its quota is spent"
    PACE = "the account: it sends too fast"
    CONNECTIONS = "the account: it has too many connections"
    OPERATOR = "the operator: password, rights or sender"
    RELAY = "the operator if nobody passes, else the recipient"
    SERVER = "the server"


OF_ALL_MAIL: Final = frozenset({Fault.QUOTA, Fault.PACE, Fault.CONNECTIONS, Fault.SERVER})
"""Such a refusal says nothing about the mail: it waits, and no attempt is counted."""


@dataclass(frozen=True, slots=True)
class Words:
    """What servers write when it is somebody's ``fault``. Each of ``examples`` was written by a real one."""

    fault: Fault
    pattern: re.Pattern[str]
    examples: tuple[str, ...]


def _words(fault: Fault, pattern: str, *examples: str) -> Words:
    return Words(fault, re.compile(pattern, re.IGNORECASE | re.VERBOSE), examples)


WORDS: Final = (
    _words(
        Fault.OPERATOR,
        r"storedrv\.submission .{0,60} mapiexception\w*quotaexceeded",
        # The account's own mailbox, which keeps what it has sent.
        "554 5.2.2 mailbox full; "
        "STOREDRV.Submission.Exception:QuotaExceededException.MapiExceptionShutoffQuotaExceeded",
    ),
    _words(
        Fault.RECIPIENT,
        r"""(?:user|recipient|mailbox) \b .{0,60} \b receiv(?:ing|ed) \b | mailbox .{0,40} (?:full|quota)
        | (?:inbox|mailbox) .{0,20} out\ of\ storage | recipient .{0,40} over\ ?quota | recipient\ has\ exceeded
        | (?:mailbox|recipient) \b .{0,60} \b (?:disabled|suspended|inactive) | tried\ to\ reach | has\ blocked\ you
        | (?:(?:send|post)(?:ing)?|messages?)\ to\ th(?:is|e)\ (?:recipient|user|group|list) | resolver\.rst
        | ^5\.4\.1\ .{0,80} access\ denied""",
        "450 4.2.1 The user you are trying to contact is receiving mail too quickly",
        "452 4.2.2 The recipient's inbox is out of storage space",
        "552 5.2.2 Mailbox full",
        "550 5.2.1 The email account that you tried to reach is disabled.",
        "554 5.2.122 The recipient has exceeded their limit for the number of messages they can receive per hour",
        "550 5.7.124 RESOLVER.RST.RestrictedToGroupPermission; not authorized",
    ),
    _words(
        Fault.OPERATOR,
        r"""credits?\ exceeded
        | \b (?:account|domain|user|sender|sending|outbounds?|outgoing\ mail)
          (?:\ address)? (?:\ from)? (?:\ \S+[.@]\S+ | \ \S?\*\S?)?
          (?:\ (?:is|was|has\ been))? (?:\ (?:currently|temporarily))?
          \ (?:suspended|disabled|paused|blocked|deactivated|restricted|under\ review)""",
        "451 Authentication failed: Maximum credits exceeded",
        "554 Sending paused for this account",
        "550 5.7.13 Account disabled",
        "550 Outgoing mail from shop@example.com has been suspended.",
    ),
    _words(
        Fault.PACE,
        r"peak .{0,30} limit | connection\ rate",
        "450 4.2.1 Peak SMTP relay limit exceeded for customer",
        "421 4.7.0 Error: Connection rate limit exceeded",
    ),
    _words(
        Fault.QUOTA,
        r"""submission\ ?quota | (?:mail|message|sending|relay|recipient)s?\ (?:quota|limits?)\ (?:was\ |is\ )?exceeded
        | \b (?:daily|hourly|monthly|24.hour) \b .{0,60} (?:limit|quota|maximum|exceeded)
        | (?:limit|quota|maximum|max|exceeded|too\ many) \b .{0,60}
          (?:\b daily | per\ (?:hour|day|month) | /\ ?(?:hour|day))
        | \b (?:send|sending|messaging)\ (?:limit|quota) | outgoing .{0,20} limit""",
        "550 5.4.5 Daily user sending limit exceeded",
        "554 5.2.0 STOREDRV.Submission.Exception:SubmissionQuotaExceededException",
        "550 5.1.90 Your message can't be sent because you've reached your daily limit for message recipients",
        "454 Throttling failure: Daily message quota exceeded.",
        "550 Domain example.com has exceeded the max emails per hour (150/150) allowed",
        "450 Requested mail action not taken: mail send limit exceeded",
    ),
    _words(
        Fault.CONNECTIONS,
        r"""(?:concurrent|simultaneous|too\ many|maximum|max) \b .{0,30} \b (?:connections|sessions)
        | connections?\ limit | thread\ limit""",
        "421 Too many concurrent SMTP connections from this IP address; please try again later.",
        "432 4.3.2 Concurrent connections limit exceeded",
        "421 4.7.0 too many connections",
    ),
    _words(
        Fault.PACE,
        r"""throttl | slow\ down | too\ (?:fast|quickly|frequently|much\ mail) | (?:sending|message|submission)\ rate
        | rate.?limit | frequency\ limited | permitted\ limits | too\ many\ (?:messages|mails|e-?mails|recipients\ from)
        | (?:messages|mails|recipients)\ per\ (?:second|minute)""",
        "454 Throttling failure: Maximum sending rate exceeded.",
        "450 4.7.1 Error: too much mail from 192.0.2.1",
        "450 4.7.1 Error: too many recipients from 192.0.2.1",
        "452 4.4.5 Messages per second limit exceeded",
    ),
    _words(
        Fault.OPERATOR,
        r"""send\ ?as\ ?denied | (?:allowed|permissions?|authori[sz]ed)\ to\ send | not\ owned\ by\ user
        | authenticat(?:e\ first|ion\ (?:is\ )?required) | not\ authenticated | unauthenticated\ sender
        | authori[sz]ed\ to\ perform | invalid\ credentials | not\ verified | verified\ sender | bad\ outbound\ sender
        | sender\ verif\w*\ failed | sending\ activity | sandbox\ subdomain | configuration\ set
        | (?:domain\ of|from)\ (?:the\ )?(?:sender\ )?address\ (?:is|does)\ not
        | sender\ (?:address\ )?(?:is\ )?(?:rejected|denied|not\ (?:allowed|accepted|permitted))""",
        "554 5.2.252 SendAsDenied; a@example.com not allowed to send as b@example.com",
        "553 5.7.1 <shop@example.com>: Sender address rejected: not owned by user app",
        "550 5.7.1 Invalid credentials for relay",
        "554 Message rejected: Email address is not verified.",
        "550 The from address does not match a verified Sender Identity.",
        "550 5.7.60 SMTP; Client does not have permissions to send as this sender",
        "550 5.4.6 Unusual sending activity detected.",
        "550 5.1.8 Domain of sender address does not exist",
    ),
    _words(
        Fault.RELAY,
        r"""relay(?:ing)?\ (?:access\ )?(?:denied|disallowed|not\ (?:allowed|permitted))
        | not\ (?:allowed|permitted)\ to\ relay | unable\ to\ relay
        | (?:client\ host|recipient\ address)\ rejected:\ access\ denied""",
        "554 5.7.1 <ada@example.com>: Relay access denied",
        "554 5.7.1 <ada@example.com>: Recipient address rejected: Access denied",
        "550 relay not permitted",
    ),
    _words(
        Fault.RECIPIENT,
        r"""(?:user|recipient|mailbox|address|account) \b .{0,30} \b (?:unknown|not\ found|not\ exist|invalid|inactive)
        | (?:unknown|invalid|no\ such) .{0,20} \b (?:user|recipient|mailbox|address|person)
        | unroute?able | no\ mailbox""",
        "550 5.1.1 <ada@example.com>: Recipient address rejected: User unknown in virtual mailbox table",
        "550 No such user here",
        "550 Unrouteable address",
    ),
    _words(
        Fault.MESSAGE,
        r"""(?:message|mail|size) \b .{0,30} \b too\ (?:large|big|long)
        | \b (?:size|length) \b .{0,30} \b exceed | exceed(?:s|ed) .{0,30} \b size""",
        "552 5.3.4 Message size exceeds fixed limit",
        "552 Message size exceeds maximum permitted",
    ),
)
"""The first entry whose words are found decides."""

ENHANCED: Final = {
    Fault.RECIPIENT: ("1.1", "1.2", "1.3", "1.4", "1.6", "1.10", "2.1", "2.2", "4.1", "4.4"),
    Fault.MESSAGE: ("1.7", "2.3", "3.4", "6.0", "6.1", "6.2", "6.3", "6.5", "6.6", "6.7", "6.9"),
    Fault.OPERATOR: (
        "1.8",
        "7.8",
        "7.13",
        "7.57",
        "7.60",
        "7.139",
        "7.501",
        "7.502",
        "7.503",
        "7.705",
        "7.708",
        "7.750",
    ),
}
"""Where no words are known: subject and detail of RFC 3463, with Microsoft's."""

_FAULT_OF_ENHANCED: Final = {code: fault for fault, codes in ENHANCED.items() for code in codes}
_ENHANCED_CODE: Final = re.compile(r"[245]\.(\d{1,3}\.\d{1,3})(?:\s|$)")
_RECIPIENT_CODE: Final = re.compile(r"[45]\.(?:1\.(?:[12346]|10)|2\.(?:[12]|12[12]))(?:\s|$)")
_ACCOUNT_MAILBOX: Final = re.compile(r"storedrv\.submission|peak smtp relay limit", re.IGNORECASE)
"""Microsoft (5.2.2) and Google (4.2.1) also use mailbox status codes for the sending account's own mailbox."""
_ASKS_FOR_LOGIN: Final = frozenset({530, 534, 535, 538})
_SYNTAX: Final = frozenset({500, 501, 502, 504, 552, 555})


def fault_of(code: int, text: str, stage: Stage) -> Fault | None:
    """Whose fault a 4yz or 5yz reply is; None: its words and codes don't tell, so it may be anybody's.

    Nothing that is said before MAIL is about a mail, and at MAIL the server has seen a sender and a size. 421 closes
    the connection, whatever it answers. ``text`` is ``Reply.wording``, which has no user-supplied text.
    """
    names_recipient = (
        stage in {Stage.RCPT, Stage.DATA} and _RECIPIENT_CODE.match(text) and not _ACCOUNT_MAILBOX.search(text)
    )
    found = Fault.RECIPIENT if names_recipient else _by_words(text) or _by_enhanced_code(text)
    if found in OF_ALL_MAIL:
        return found
    if (
        code in _ASKS_FOR_LOGIN
        or (code == 432 and stage is Stage.AUTH)
        or (found is Fault.RELAY and stage is not Stage.RCPT)
    ):
        return Fault.OPERATOR
    if code == 421:
        return Fault.OPERATOR if found is Fault.OPERATOR else Fault.SERVER
    return found if stage in {Stage.RCPT, Stage.DATA} else _before_recipients(code, found, stage)


def _before_recipients(code: int, found: Fault | None, stage: Stage) -> Fault | None:
    if stage is Stage.MAIL and found is None and code in _SYNTAX:
        # Servers also report an exhausted quota with 552.
        return None
    if stage is Stage.MAIL and (found is Fault.MESSAGE or code in _SYNTAX):
        return Fault.MESSAGE
    return Fault.SERVER if code < 500 and found is not Fault.OPERATOR else Fault.OPERATOR


def _by_words(text: str) -> Fault | None:
    return next((words.fault for words in WORDS if words.pattern.search(text)), None)


def _by_enhanced_code(text: str) -> Fault | None:
    found = _ENHANCED_CODE.match(text)
    return _FAULT_OF_ENHANCED.get(found[1]) if found else None
