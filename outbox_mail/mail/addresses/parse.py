"""Parse mailboxes such as ``ayse@örnek.example`` and ``"Yılmaz, Ayşe" <ayse@example.com>``.

Accepted input:

- One mailbox per string. Lists and groups are rejected with a specific error, never partially delivered.
- Display names may use any script, including emoji. Spaces are trimmed and collapsed, and encoded words (as produced by
  ``email.utils.formataddr``) are decoded. Line breaks, control characters, lone surrogates and bidirectional controls
  (U+202A–202E, U+2066–2069), which allow spoofing, are rejected. Unquoted names may contain commas, brackets and
  quotes, as f-strings often produce, but not ``<`` or ``>``.
- Addresses follow RFC 5321 §4.1.2 and RFC 6531, including quoted local parts, within the limits of RFC 5321 §4.5.3.1
  (64 bytes for the local part, 254 in total). Non-ASCII local parts are accepted; whether the mail server supports them
  is only known at send time.
- Domains are host names, including internationalized ones (IDNA 2008) and any that could exist on a private network:
  ``.test``, ``.local``, names without a dot. IP literals (``[127.0.0.1]``) and comments are rejected. Deliverability is
  not checked.
"""

import re
import unicodedata
from typing import Final

lazy import email_validator

from outbox_mail.mail.addresses.mailbox import Mailbox, MailboxError
from outbox_mail.mail.headers.encoded_words import ENCODED_WORD, decode_words

MAX_NAME: Final = 320
_MAX_TEXT: Final = 1000
_MAX_ADDRESS_BYTES: Final = 254
_MAX_LOCAL_BYTES: Final = 64

# The fast path: a strict subset of what email-validator accepts, for which it would only lowercase the domain.
_ATOM: Final = r"[A-Za-z0-9!#$%&'*+/=?^_`{|}~-]+"
_LABEL: Final = r"(?:[A-Za-z0-9-]{0,61}[A-Za-z0-9])?"
_PLAIN: Final = re.compile(rf"({_ATOM}(?:\.{_ATOM})*)@((?:[A-Za-z0-9]{_LABEL}\.)*[A-Za-z]{_LABEL})")

_UNSAFE: Final = re.compile("[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")
INVISIBLE_PADDING: Final = (
    " \t\xad\xa0\u2000\u2001\u2002\u2003\u2004\u2005\u2006\u2007\u2008\u2009\u200a\u202f\u205f\u3000"
    "\u200b\u200e\u200f\u202a\u202c\u2060\ufeff"
)
"""Invisible characters that often surround an address copied from a web page, spreadsheet or Windows dialog."""
_LINE_BREAKS: Final = "\n\r\v\f\x1c\x1d\x1e\x85\u2028\u2029"
_SPACES: Final = re.compile(r"[ \t]+")
_QUOTED_NAME: Final = re.compile(r'"((?:[^"\\]|\\.)*)"[ \t]*<')
_ESCAPED: Final = re.compile(r"\\(.)")
# Labels that the resolver would treat as part of an IPv4 address rather than a host name.
_NUMBER: Final = re.compile(r"\d+|0x[0-9a-f]*")
_ADDRESS_ADVICE: Final = "Pass an address such as 'ayse@example.com' or 'Ayşe <ayse@example.com>'"
_UNMATCHED_BRACKET: Final = "the address has trailing text or an unmatched angle bracket"
_DOMAIN_ADVICE: Final = "Write the domain in lowercase, as it is registered"
_LIST_ADVICE: Final = "Pass a list with one address for each recipient"
_PASTE_MISTAKES: Final = (
    (re.compile("mailto:", re.IGNORECASE), "the address begins with 'mailto:'"),
    (re.compile("[\"'\u2018\u201c\u201e\xab].*[\"'\u2019\u201c\u201d\xbb]"), "the address is in quotes"),
    (re.compile(r".*&(?:lt|gt|amp|quot|commat|#\d+|#x[0-9a-f]+);", re.IGNORECASE), "the address is escaped for HTML"),
    (re.compile("[^@]*%40"), "the address is escaped for a URL"),
    (re.compile("[^@]*\uff20[^@]*$"), "the address has a full-width @ sign"),
    (
        re.compile(r"[^@\s]+@[^@\s]+\s+[^@\s]+@[^@\s]+"),
        "the value looks like several mailboxes (email addresses) in one string",
    ),
)
"""Common copy-and-paste mistakes. Used only to explain an address that is already known to be invalid."""

_DOTS: Final = re.compile("[.\u3002\uff0e\uff61]")
_TURKISH: Final = re.compile("[ğĞşŞıİəƏ]")
_NON_TURKIC_TLD: Final = re.compile(r"(?!tr|az)[a-z]{2}", re.IGNORECASE)
"""Country TLDs where a capital I always lowercases to i."""

_WRITTEN_WITH_I: Final = frozenset(
    {"gmail.com", "googlemail.com", "hotmail.com", "icloud.com", "live.com", "mail.com", "mail.ru", "windowslive.com"}
)
_HOMOGLYPHS: Final = str.maketrans("авекмнорстухіјѕԁһӏαεικνορτυχ", "abekmhopctyxijsdhlaeiknoptux")
"""Cyrillic and Greek letters that look like Latin ones in either case."""
_LATIN: Final = re.compile("[a-z]")


def parse_mailbox(text: str) -> Mailbox:
    """Parse an email address with an optional display name, or raise ``MailboxError`` if it is invalid.

    The module docstring describes the accepted syntax.
    """
    if len(text) > _MAX_TEXT:
        raise MailboxError(f"the address is too long ({len(text)} characters)", f"Use at most {_MAX_TEXT} characters")
    simple = _parse_simple_address(text)
    if simple:
        return simple
    text = text.strip(INVISIBLE_PADDING)
    if not text:
        raise MailboxError("the address is empty", _ADDRESS_ADVICE)
    if _UNSAFE.search(text):
        _reject_unsafe_characters(text)
    if not text.endswith(">"):
        _require_single_address(text)
        return _parse_address(text, "")
    quoted = _QUOTED_NAME.match(text) if text.startswith('"') else None
    if quoted:
        name = _ESCAPED.sub(r"\1", quoted[1])
        address = text[quoted.end() : -1]
    else:
        name, opened, address = text[:-1].partition("<")
        if not opened and '"' not in text:
            raise MailboxError(_UNMATCHED_BRACKET, _ADDRESS_ADVICE)
        if ">" in name or ("@" in name and ("," in name or ";" in name)):
            raise MailboxError("the value looks like several mailboxes (email addresses) in one string", _LIST_ADVICE)
    address = address.strip(INVISIBLE_PADDING)
    if ("<" in address or ">" in address) and not address.startswith('"'):
        raise MailboxError("the value looks like several mailboxes (email addresses) in one string", _LIST_ADVICE)
    return _parse_address(address, _normalize_name(name))


def build_mailbox(name: str, address: str) -> Mailbox:
    """Build a mailbox from a display name and a bare address. Quotes, commas and brackets in the name are not parsed.

    Raises ``MailboxError``.
    """
    if len(name) > _MAX_TEXT or len(address) > _MAX_TEXT:
        raise MailboxError(
            f"the name or address is too long ({max(len(name), len(address))} characters)",
            f"Use at most {_MAX_TEXT} characters",
        )
    _reject_unsafe_characters(name)
    address = address.strip(INVISIBLE_PADDING)
    if not address:
        raise MailboxError("the address is empty", _ADDRESS_ADVICE)
    _reject_unsafe_characters(address)
    _require_single_address(address)
    return _parse_address(address, _normalize_name(name))


def _parse_simple_address(address: str, name: str = "") -> Mailbox | None:
    """Parse an ordinary ASCII address. Return None for anything that needs full validation."""
    found = _PLAIN.fullmatch(address)
    if found is None or len(address) > _MAX_ADDRESS_BYTES:
        return None
    local_part, domain = found.groups()
    # "--" may be punycode, which has rules of its own.
    if len(local_part) > _MAX_LOCAL_BYTES or "--" in domain:
        return None
    return Mailbox(name, local_part, domain.lower())


def _parse_address(address: str, name: str) -> Mailbox:
    simple = _parse_simple_address(address, name)
    if simple:
        return simple
    # IDNA reserves labels such as "ab--cd", so email-validator rejects them, but they are valid host names.
    local_part, _, domain = address.rpartition("@")
    if "xn--" not in domain.lower() and _PLAIN.fullmatch(address) and _parse_simple_address(address.replace("-", "x")):
        return Mailbox(name, local_part, domain.lower())
    return _validate_address(address, name)


def _validate_address(address: str, name: str) -> Mailbox:
    # Normalize first: NFC turns a Greek question mark into a semicolon, which is invalid in an unquoted local part.
    address = unicodedata.normalize("NFC", address)
    if len(address) > _MAX_ADDRESS_BYTES:
        raise MailboxError(
            f"the address is too long ({len(address)} characters)", f"Use at most {_MAX_ADDRESS_BYTES} characters"
        )
    raw, at, raw_domain = address.rpartition("@")
    if not raw_domain.isascii():
        _raise_if_domain_invalid(describe_ambiguous_capital_i(raw_domain))
        address = f"{raw}{at}{lowercase_domain(raw_domain)}"

    reserved = _find_reserved_suffix(address, email_validator.SPECIAL_USE_DOMAIN_NAMES)
    kept = len(address) - len(reserved)
    try:
        # Mask special-use domains, which the validator rejects but which can exist on a private network.
        valid = email_validator.validate_email(
            address[:kept] + "x" * len(reserved),
            allow_smtputf8=True,
            allow_quoted_local=True,
            allow_domain_literal=False,
            allow_display_name=False,
            check_deliverability=False,
            globally_deliverable=False,
        )
    except ValueError as error:
        raise MailboxError(_describe_error(error, address), _ADDRESS_ADVICE) from None
    domain = valid.domain
    if reserved:
        domain = domain[: -len(reserved)] + reserved
    if _NUMBER.fullmatch(domain.rpartition(".")[2]):
        raise MailboxError("the last part of the domain is a number", "Use a host name or domain after the @")
    if not domain.isascii():
        _raise_if_domain_invalid(describe_lookalike_letter(domain))
    local_part = valid.local_part
    if raw.lower() == local_part:
        # The validator lowercases role names such as Info@, but only the receiving server may ignore case.
        local_part = raw
    if len(local_part.encode()) > _MAX_LOCAL_BYTES:
        raise MailboxError(f"the address has more than {_MAX_LOCAL_BYTES} bytes before the @", "Use a shorter address")
    if not local_part.isascii() and unicodedata.normalize("NFKC", local_part).isascii():
        raise MailboxError("the address has full-width or stylized letters before the @", "Use plain letters")
    return Mailbox(name, local_part, domain)


def _describe_error(error: ValueError, address: str) -> str:
    """Return a description of why the address is invalid.

    A recognized copy-and-paste mistake is reported as such. Otherwise the message from email-validator is used.
    """
    for pattern, pasted in _PASTE_MISTAKES:
        if pattern.match(address):
            return pasted
    problem = str(error)
    if error.__cause__ is not None:
        # Drop the detail added by idna, because it quotes the domain.
        problem = problem.partition(" (")[0]
    problem = problem.rstrip(".")
    return problem[:1].lower() + problem[1:200]


def _raise_if_domain_invalid(problem: str | None) -> None:
    if problem is not None:
        raise MailboxError(problem, _DOMAIN_ADVICE)


def _find_reserved_suffix(address: str, reserved: list[str]) -> str:
    for domain in reserved:
        size = len(domain)
        if address[-size:].lower() == domain and address[-size - 1 : -size] in ("@", "."):
            return domain
    return ""


def _normalize_name(name: str) -> str:
    name = name.strip(INVISIBLE_PADDING)
    if "  " in name or "\t" in name:
        name = _SPACES.sub(" ", name)
    if "=?" in name and ENCODED_WORD.search(name):
        name = _decode_name(name)
    if len(name) > MAX_NAME:
        raise MailboxError(
            f"the display name is too long ({len(name)} characters)", f"Use at most {MAX_NAME} characters"
        )
    return name


def _decode_name(name: str) -> str:
    try:
        decoded = decode_words(name)
    except ValueError:
        raise MailboxError(
            "the display name has a malformed RFC 2047 encoded word", "Pass the name as plain Unicode text"
        ) from None
    _reject_unsafe_characters(decoded)
    if ENCODED_WORD.search(decoded):
        raise MailboxError("the display name is encoded twice (RFC 2047)", "Pass the name as plain Unicode text")
    return _SPACES.sub(" ", decoded).strip(INVISIBLE_PADDING)


def _reject_unsafe_characters(text: str) -> None:
    found = _UNSAFE.search(text)
    while found and found[0] == "\t":
        found = _UNSAFE.search(text, found.end())
    if found is None:
        return
    character = found[0]
    code = f"U+{ord(character):04X}"
    if character in _LINE_BREAKS:
        raise MailboxError(f"the address has a line break ({code})", "Remove it")
    if "\ud800" <= character <= "\udfff":
        raise MailboxError(f"the address has a lone surrogate ({code})", "Pass valid Unicode")
    if character > "\u2000":
        raise MailboxError(f"the address has a text direction control character ({code})", "Remove it")
    raise MailboxError(f"the address has a control character ({code})", "Remove it")


def _require_single_address(text: str) -> None:
    if text.startswith('"'):
        return
    if text.endswith(";") and ":" in text:
        raise MailboxError("the address is a group (Name: a, b;), which is not supported", _LIST_ADVICE)
    if text.count("@") > 1 and ("," in text or ";" in text):
        raise MailboxError("the value looks like several mailboxes (email addresses) in one string", _LIST_ADVICE)
    if "<" in text or ">" in text:
        raise MailboxError(_UNMATCHED_BRACKET, _ADDRESS_ADVICE)
    if "(" in text:
        raise MailboxError(
            "the address has a comment in parentheses, which is not supported",
            "Pass the name before the address: 'Ayşe <ayse@example.com>'",
        )


def lowercase_domain(domain: str) -> str:
    """Return the domain in lowercase, handling the Turkish İ and the Greek final Σ correctly.

    The standard IDNA mapping (UTS 46) would turn both letters into characters that spell a different domain.
    """
    labels = [label.lower().replace("i\u0307", "i") for label in _DOTS.split(domain)]
    return ".".join(labels)


def describe_ambiguous_capital_i(domain: str) -> str | None:
    """Return an error message if the domain contains an ambiguous capital I, or None if it does not.

    A capital I lowercases to a dotless ı in Turkish and to i in other languages.
    """
    labels = _DOTS.split(domain)
    for label in labels:
        if (
            "I" in label
            and not label.isascii()
            and (_TURKISH.search(label) or not _NON_TURKIC_TLD.fullmatch(labels[-1]))
        ):
            return (
                "the domain has a capital I, which is ambiguous because it may stand for i or for the Turkish dotless ı"
            )
    return None


def describe_lookalike_letter(domain: str) -> str | None:
    """Return an error message if the domain contains a lookalike letter, or None if it does not.

    An example is a Cyrillic letter in an otherwise Latin name. The domain must already be in lowercase.
    """
    if "i\u0307" in domain:
        return "the domain has an i with a combining dot (U+0307)"
    if "ı" in domain and (domain.replace("ı", "i") in _WRITTEN_WITH_I or "ı" in domain.rpartition(".")[2]):
        return "the domain has a dotless ı (U+0131) where an i is expected"
    for label in domain.split("."):
        if not label.isascii() and _LATIN.search(label) and label.translate(_HOMOGLYPHS).isascii():
            other = next(letter for letter in label if not letter.isascii())
            return f"the domain mixes Latin letters with a letter of another script (U+{ord(other):04X})"
    return None
