"""The ``Mailbox`` class, which formats an email address for the database, for headers and for the SMTP envelope."""

import re
from dataclasses import dataclass
from typing import Final

lazy import idna

from outbox_mail.mail.headers.encoded_words import encode_words

_TO_ESCAPE: Final = re.compile(r'(["\\])')
# RFC 5322 §3.2.3 specials. A display name that contains one must be quoted.
SPECIALS: Final = re.compile(r'[()<>\[\]:;@\\,."]')
# Space-separated atoms. Excludes "=?", which could be mistaken for an encoded word.
_ASCII_PHRASE: Final = re.compile(r"[A-Za-z0-9!#$%&'*+/^_`{|}~-]+(?: [A-Za-z0-9!#$%&'*+/^_`{|}~-]+)*")
_MAX_PHRASE_LENGTH: Final = 60
"""The length above which a display name is written as RFC 2047 encoded words, which can be folded anywhere."""


class MailboxError(ValueError):
    """Raised when an email address is invalid. The error text never includes the address."""

    def __init__(self, problem: str, advice: str) -> None:
        super().__init__(f"{problem}. {advice}")
        self.problem = problem
        self.advice = advice


@dataclass(frozen=True, slots=True)
class Mailbox:
    """A validated email address with an optional display name.

    Use ``parse_mailbox()`` to create an instance. ``str(mailbox)`` returns text that can be parsed again.
    """

    display_name: str
    """The decoded display name. May be empty."""
    local_part: str
    """The part before the @ as sent over SMTP: NFC-normalized, and quoted if necessary."""
    domain: str
    """The lowercase Unicode domain."""

    @property
    def ascii_domain(self) -> str:
        """The domain in ASCII, with any non-ASCII labels converted to punycode (IDNA 2008)."""
        if self.domain.isascii():
            return self.domain

        return idna.encode(self.domain).decode()

    @property
    def envelope(self) -> str:
        """The address for the SMTP envelope, with an ASCII domain and no display name.

        Recipients are deduplicated by this value.
        """
        return f"{self.local_part}@{self.ascii_domain}"

    @property
    def needs_smtputf8(self) -> bool:
        """Whether the local part contains non-ASCII characters (RFC 6531)."""
        return not self.local_part.isascii()

    def __str__(self) -> str:
        return format_mailbox(self.display_name, f"{self.local_part}@{self.domain}")

    def format_header(self) -> str:
        """Return the single-line RFC 5322 header value, with the name encoded according to RFC 2047.

        The result is ASCII, except for a non-ASCII local part, which cannot be encoded (RFC 6532).
        """
        return " ".join(self.tokenize_header(0))

    def tokenize_header(self, column: int) -> list[str]:
        """Split the formatted address into tokens for header folding (line wrapping).

        ``column`` is the position on the line where the first token starts.
        """
        if not self.display_name:
            return [self.envelope]
        tokens = _encode_display_name(self.display_name, column)
        tokens.append(f"<{self.envelope}>")
        return tokens


def format_mailbox(name: str, address: str) -> str:
    """Return ``Name <address>`` with the name quoted if necessary, or only the address if the name is empty."""
    if not name:
        return address
    if SPECIALS.search(name):
        name = quote_string(name)
    return f"{name} <{address}>"


def quote_string(text: str) -> str:
    """Return a display name or a header parameter as a quoted string (RFC 5322 §3.2.4)."""
    return '"' + _TO_ESCAPE.sub(r"\\\1", text) + '"'


def _encode_display_name(name: str, column: int) -> list[str]:
    if len(name) > _MAX_PHRASE_LENGTH or not name.isascii() or "=?" in name:
        return encode_words(name, column)
    if _ASCII_PHRASE.fullmatch(name):
        return name.split(" ")
    return [quote_string(name)]
