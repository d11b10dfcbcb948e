"""What a status means for a mail, where the API does not say more."""

from __future__ import annotations

from typing import Final

from outbox_mail.errors import ErrorClass, Reach
from outbox_mail.net.http.response import StatusRule, first_rule

STATUSES: Final = (
    StatusRule("502 504 520 522 524", ErrorClass.UNKNOWN, "a gateway got no answer from the server that may have it"),
    StatusRule("408 425 429 503", ErrorClass.UNAVAILABLE, "too early, too often or too busy for any mail"),
    StatusRule("521 523 525 526 530", ErrorClass.UNAVAILABLE, "a gateway did not reach the server behind it"),
    StatusRule("401 402 407", ErrorClass.OPERATOR, "key or credit", Reach.ALL),
    StatusRule("403 404 405 421 426", ErrorClass.OPERATOR, "permission, sender or address of the API"),
    StatusRule("3xx", ErrorClass.OPERATOR, "no redirect is followed: it would take the key along", Reach.ALL),
    StatusRule("4xx", ErrorClass.PERMANENT, "the request itself is refused", Reach.PERHAPS_ALL),
    StatusRule("5xx", ErrorClass.TRANSIENT, "the server's fault, perhaps with this mail alone"),
)
"""The first that fits counts. 502 and 504 are those of RFC 9110 (15.6.3, 15.6.5), 520 to 530 Cloudflare's."""


def rule_of_status(status: int) -> StatusRule:
    """What a status means that is not 2xx."""
    return first_rule(STATUSES, status)


def class_of_status(status: int) -> ErrorClass:
    """The class of a status that is not 2xx."""
    return rule_of_status(status).error_class
