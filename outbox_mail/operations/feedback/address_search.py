"""Shows and searches stored addresses as people write them, although their domains are stored in Punycode."""

from collections.abc import Callable, Sequence
from typing import Final
from unicodedata import normalize

import idna

from outbox_mail.mail.addresses import MailboxError, parse_mailbox
from outbox_mail.mail.addresses.normalize import normalize_recipient
from outbox_mail.outbox.records import sanitize_error_text

_PUNYCODE_PREFIX: Final = "xn--"


def parse_suppression_address(text: str) -> str:
    """Return the address in the form that the list stores. Raise ``MailboxError`` if it is invalid."""
    return normalize_recipient(parse_mailbox(text).envelope)


def build_lookup_key(text: str) -> str:
    """Return an address, or part of one, in the form that the list stores."""
    try:
        return parse_suppression_address(text)
    except MailboxError:
        # Providers also report invalid addresses, and a search may be only part of an address.
        return normalize_recipient(sanitize_error_text(text))


def format_stored_address(address: str) -> str:
    """Return a stored address with a Unicode domain, provided that entering the result finds the address again."""
    local, separator, domain = address.rpartition("@")
    if _PUNYCODE_PREFIX not in domain:
        return address
    try:
        written = f"{local}{separator}{idna.decode(domain)}"
    except UnicodeError:
        return address
    return written if build_lookup_key(written) == address else address


class AddressSearch:
    """All or part of an address.

    SQL cannot decode Punycode, and part of a label has no Punycode of its own. So a query selects every international
    domain as a candidate, and ``collect()`` checks the candidates.
    """

    def __init__(self, text: str) -> None:
        self.key: Final = build_lookup_key(text)
        """The value of the query's parameter ``search``."""
        self._written: Final = normalize("NFC", text.strip()).lower()

    @staticmethod
    def build_condition(address: str) -> str:
        """Return the condition that selects the candidates, given the SQL expression for an address."""
        return f"(strpos({address}, %(search)s) > 0 OR strpos({address}, '{_PUNYCODE_PREFIX}') > 0)"

    def collect[Entry](
        self, fetch_page: Callable[[Entry | None], Sequence[Entry]], get_address: Callable[[Entry], str], limit: int
    ) -> list[Entry]:
        """Return the first ``limit`` matches. ``fetch_page`` returns the next ``limit`` candidates after an entry."""
        found: list[Entry] = []
        last = None
        while len(found) < limit:
            page = fetch_page(last)
            found += [each for each in page if self._matches(get_address(each))]
            if len(page) < limit:
                break
            last = page[-1]
        return found[:limit]

    def _matches(self, address: str) -> bool:
        return self.key in address or self._written in format_stored_address(address)
