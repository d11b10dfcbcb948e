"""Checks the recipient's choice when an email with a category is sent, and gives the email a way to unsubscribe."""

import re
from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple

from outbox_mail.constants import UNSUBSCRIBED_CODE, Priority
from outbox_mail.errors import ComposeError, DatabaseUnavailableError, DeliveryError, ErrorClass, InvalidRequestError
from outbox_mail.mail.categories import require_one_recipient, validate_category
from outbox_mail.mail.compose.content import RenderedContent
from outbox_mail.mail.message import ESSENTIAL_TAG, Message
from outbox_mail.mail.subscriptions.links import (
    FIND_OR_CREATE_SQL,
    SubscriptionKey,
    build_link_parameters,
    identify_recipient,
)
from outbox_mail.mail.templates.manifest import Manifest
from outbox_mail.outbox.db.pool import Database

_HEADER: Final = "list-unsubscribe"
_URL_IN_HEADER: Final = re.compile(r"<([^<>]+)>")


class Subscriptions(NamedTuple):
    """What a worker needs for email that has a category."""

    find: Callable[[SubscriptionKey], tuple[str, bool]]
    """Returns a subscription's token, and whether the person has unsubscribed."""
    page_url: str
    """The value of ``OUTBOX_MAIL_UNSUBSCRIBE_URL``, which may be empty."""

    def check(self, message: Message) -> str | None:
        """Return the email's link, or None if it has no category or there is no page.

        Raises ``DeliveryError`` if the recipient has unsubscribed.
        """
        if message.category is None:
            return None
        token, is_unsubscribed = self.find(_identify_subscription(message))
        if is_unsubscribed:
            raise DeliveryError(UNSUBSCRIBED_CODE, f"the recipient has unsubscribed from {message.category}")
        return f"{self.page_url}{token}" if self.page_url else None


def fetch_subscriptions(database: Database, keys: Sequence[SubscriptionKey]) -> list[tuple[str, bool]]:
    """Return each subscription's token, which is created if it is new, and whether the person has unsubscribed."""
    found: dict[tuple[str, ...], tuple[str, bool]] = {}
    try:
        with database.connection() as connection:
            # The second try finds the subscriptions that another transaction created during the first.
            for _ in range(2):
                if missing := [key for key in keys if key not in found]:
                    rows = connection.execute(FIND_OR_CREATE_SQL, build_link_parameters(missing))
                    found |= {tuple(key): (token, is_unsubscribed) for *key, token, is_unsubscribed in rows}
    except DatabaseUnavailableError:
        raise DeliveryError(
            "suppressions_unavailable",
            "the recipient's choices could not be read. The message will be retried",
            error_class=ErrorClass.UNAVAILABLE,
        ) from None
    return [found[key] for key in keys]


def choose_header_link(message: Message, link: str | None, content: RenderedContent | None = None) -> str | None:
    """Return our link for the RFC 8058 headers, or None if the email has no category or has the caller's own header.

    ``content`` is that of a prerendered email. Raises ``ComposeError`` if the email would have no way to unsubscribe.
    """
    if message.category is None or _has_header(message, content):
        return None
    if link is None:
        raise ComposeError(
            "unsubscribe_url_missing",
            "category: the email has no way to unsubscribe. Set OUTBOX_MAIL_UNSUBSCRIBE_URL, and restart the workers. "
            "The email is then sent",
            error_class=ErrorClass.OPERATOR,
        )
    return link


def find_callers_link(message: Message) -> str | None:
    """Return the link in ``List-Unsubscribe`` if the email has a category. A web page is preferred to an address."""
    if message.category is None or not isinstance(message.headers, Mapping):
        return None
    header = next((value for name, value in message.headers.items() if name.lower() == _HEADER), "")
    urls: list[str] = _URL_IN_HEADER.findall(str(header))
    return min(urls, key=lambda url: not url.lower().startswith("http"), default=None)


def is_optional(message: Message, content: RenderedContent, manifest: Manifest) -> bool:
    """Return whether a complaint stops the email, because it has a category, bulk priority or ``List-Unsubscribe``."""
    if message.category is not None:
        return True
    is_essential = manifest.is_essential or ESSENTIAL_TAG in message.tags
    return not is_essential and (message.priority == Priority.BULK or _has_header(message, content))


def _has_header(message: Message, content: RenderedContent | None) -> bool:
    if content and any(name.lower() == _HEADER for name, _ in content.raw_headers):
        return True
    return isinstance(message.headers, Mapping) and _HEADER in map(str.lower, message.headers)


def _identify_subscription(message: Message) -> SubscriptionKey:
    recipients = [*message.to, *message.cc, *message.bcc]
    try:
        category = validate_category(message.category)
        require_one_recipient(len(recipients))
    except InvalidRequestError as error:
        raise ComposeError("invalid_category", str(error)) from None
    return SubscriptionKey(identify_recipient(str(recipients[0])), message.account or "", category)
