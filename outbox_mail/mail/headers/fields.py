"""Validate the custom headers that an application adds to an email.

Headers that the outbox or mail servers generate cannot be set. To prevent header injection, values must not contain
line breaks or control characters, even inside RFC 2047 encoded words. In-Reply-To and References come from
strangers' mail programs, so they are tidied instead of refused.
"""

import re
from collections.abc import Mapping
from typing import Final

from outbox_mail.constants import MAX_HEAD_BYTES
from outbox_mail.errors import InvalidRequestError
from outbox_mail.mail.headers.encoded_words import ENCODED_WORD, decode_words
from outbox_mail.mail.headers.threads import THREAD_HEADERS, extract_message_ids
from outbox_mail.mail.urls import encode_url
from outbox_mail.outbox.write.lazy_strings import convert_to_string, is_string_like

MAX_HEADERS: Final = 50
MAX_VALUE: Final = 4000
MAX_TOKEN_LENGTH: Final = 900
"""The maximum number of characters without a space. An email line is limited to 998 (RFC 5322 §2.1.1)."""

WORKER_HEADERS: Final = frozenset({"from", "bcc", "resent-bcc", "subject", "mime-version", "dkim-signature"})
"""Headers that not even the content of a prerendered email may contain."""
REPLACEABLE_HEADERS: Final = frozenset({"to", "cc", "reply-to", "date", "message-id"})
"""Headers that the worker generates unless the content of a prerendered email contains them."""

_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,75}")
_UNSAFE: Final = re.compile("[\x00-\x08\x0a-\x1f\x7f-\x9f\u2028\u2029\ud800-\udfff]")
_SPACES: Final = re.compile(r"[ \t]+")
_ENCODED_WORD: Final = re.compile(r"=\?[^?]*\?[qQbB]\?")
_MAX_FINISHED_TOKEN_LENGTH: Final = 998 - len("In-Reply-To: ")
_MAX_FINISHED_THREAD_BYTES: Final = MAX_HEAD_BYTES // 4
"""Leaves room for both thread headers, even after encoding, and for the other headers."""

_FROM_ROW: Final = "Remove the header, which is generated automatically"
_BY_SERVERS: Final = "Remove the header, which is set by mail servers"
_RESERVED: Final[Mapping[str, str]] = {
    "from": "Use the sender argument instead",
    "sender": "Use the sender argument instead",
    "reply-to": "Use the reply_to argument instead",
    "to": "Use the 'to' argument instead",
    "cc": "Use the cc argument instead",
    "bcc": "Use the bcc argument instead",
    "apparently-to": "Use the bcc argument instead",
    "subject": "Set the subject in the template's subject.txt",
    "date": "Remove the header, which is set to the enqueue time or send_at",
    "mime-version": _FROM_ROW,
    "received": _BY_SERVERS,
    "return-path": _BY_SERVERS,
    "delivered-to": _BY_SERVERS,
    "envelope-to": _BY_SERVERS,
    "x-original-to": _BY_SERVERS,
    "authentication-results": _BY_SERVERS,
    "dkim-signature": _BY_SERVERS,
    "domainkey-signature": _BY_SERVERS,
}
_RESERVED_PREFIXES: Final[Mapping[str, str]] = {
    "content-": "Remove the header, which is derived from the parameters and attachments",
    "resent-": "Remove the header, which applies only to forwarded email",
    "arc-": _BY_SERVERS,
    "received-": _BY_SERVERS,
}

_ID: Final = re.compile(r"<[!-;=?-~]{3,250}>")
_URLS: Final = re.compile(r"<[^\s<>]+>(?: ?, ?<[^\s<>]+>)*")
_BRACKETED_URL: Final = re.compile(r"<((?:https?|mailto):[^<>]*)>", re.IGNORECASE)
_VISIBLE_ASCII: Final = re.compile(r"[!-~]*")
_ANY: Final = re.compile(r".*")
_URLS_ADVICE: Final = "Write URLs in angle brackets, with commas between them (RFC 2369)"
_ADDRESS_ADVICE: Final = "Use an email address with an ASCII (punycode) domain"
_STRUCTURED_HEADERS: Final[Mapping[str, tuple[re.Pattern[str], str]]] = {
    "message-id": (
        re.compile(rf"(?={_ID.pattern}$)<[^@]+@[^@]+>"),
        "Write one id of at most 250 characters in angle brackets, such as <comment-7@example.com>",
    ),
    "list-unsubscribe": (_URLS, _URLS_ADVICE),
    "list-unsubscribe-post": (re.compile("List-Unsubscribe=One-Click"), "Write List-Unsubscribe=One-Click (RFC 8058)"),
    "list-help": (_URLS, _URLS_ADVICE),
    "list-subscribe": (_URLS, _URLS_ADVICE),
    "list-owner": (_URLS, _URLS_ADVICE),
    "list-archive": (_URLS, _URLS_ADVICE),
    "list-post": (re.compile(f"NO|{_URLS.pattern}"), f"{_URLS_ADVICE}, or NO"),
    "list-id": (re.compile(r"(?:[^<>]* )?<[^\s<>]+>"), "Write the list's id in angle brackets (RFC 2919)"),
    # Excluding ";" from parameters keeps the pattern unambiguous, which prevents catastrophic backtracking.
    "auto-submitted": (
        re.compile(r"[a-z-]+(?:; ?[!-:<-~]+)*"),
        "Use 'auto-generated', 'auto-replied' or 'no' (RFC 3834)",
    ),
    "disposition-notification-to": (_ANY, _ADDRESS_ADVICE),
    "return-receipt-to": (_ANY, _ADDRESS_ADVICE),
    "errors-to": (_ANY, _ADDRESS_ADVICE),
}
"""Structured headers, which are parsed by software. They are never encoded, and are folded only at spaces."""


class HeaderError(ValueError):
    """Raised when custom email headers are invalid. ``name`` identifies the invalid header, if there is one."""

    def __init__(self, name: str | None, problem: str, advice: str) -> None:
        super().__init__(f"{problem}. {advice}")
        self.name = name
        self.problem = problem
        self.advice = advice

    def format_field_path(self, field: str) -> str:
        """Return the location of the invalid header for use in an error message, such as ``headers['X-Tag']``."""
        return field if self.name is None else f"{field}[{self.name[:80]!r}]"


def validate_headers(field: str, headers: object) -> dict[str, str]:
    """Validate custom email headers, and return them with the whitespace in their values normalized.

    Raises ``InvalidRequestError`` naming ``field`` and the header.
    """
    try:
        return normalize_headers(headers)
    except HeaderError as error:
        raise InvalidRequestError(error.format_field_path(field), error.problem, error.advice) from None


def normalize_headers(headers: object) -> dict[str, str]:
    """Validate custom email headers, and return them with the whitespace in their values normalized.

    Raises ``HeaderError`` if a header is invalid.
    """
    if headers is None:
        return {}
    if not isinstance(headers, Mapping):
        raise HeaderError(
            None,
            f"expected a mapping, got {type(headers).__name__}",
            "Pass a dict that maps header names to string values",
        )
    if len(headers) > MAX_HEADERS:
        raise HeaderError(None, f"too many headers ({len(headers)})", f"Use at most {MAX_HEADERS} headers")
    fields: dict[str, str] = {}
    seen = set()
    for name, value in headers.items():
        _validate_header_name(name)
        key = name.lower()
        if key in seen:
            raise HeaderError(
                name, "the header appears twice (names are case-insensitive)", "Pass each header only once"
            )
        seen.add(key)
        if key not in THREAD_HEADERS:
            fields[name] = _normalize_value(name, key, value)
        elif ids := tidy_thread_header(value):
            fields[name] = ids
    return fields


def tidy_thread_header(value: object) -> str:
    """Return only the message ids of an In-Reply-To or References header, or an empty string if it has none.

    A long thread keeps its first id and as many of the most recent as fit (RFC 5537 §3.4.4).
    """
    ids = [id_ for id_ in extract_message_ids(value) if len(id_) <= MAX_TOKEN_LENGTH]
    joined = " ".join(ids)
    if len(joined) > MAX_VALUE:
        start = joined.index(" ", len(joined) - (MAX_VALUE - len(ids[0])))
        joined = ids[0] + joined[start:]
    # A mail client would decode what is left of an encoded word, which can hide a line break and span several ids.
    if _ENCODED_WORD.search(joined):
        return " ".join(id_ for id_ in joined.split(" ") if "=?" not in id_)
    return joined


def is_tidy_thread_header(value: str) -> bool:
    """Return whether tidying an unfolded value changes at most its spaces."""
    ids = tidy_thread_header(value)
    return bool(ids) and len(value) <= MAX_VALUE and ids == _SPACES.sub(" ", value).strip(" ")


def is_unsendable_thread_header(name: str, value: str) -> bool:
    """Return whether a header of a finished email is In-Reply-To or References, and can be sent only if it is tidied.

    ``value`` must be unfolded.
    """
    return name.lower() in THREAD_HEADERS and (
        len(value.encode("utf-8", "replace")) > _MAX_FINISHED_THREAD_BYTES
        or _UNSAFE.search(value) is not None
        or has_encoded_control_character(value)
        or any(len(token) > _MAX_FINISHED_TOKEN_LENGTH for token in value.split())
    )


def is_message_id(value: object) -> bool:
    """Return whether the value is a valid Message-ID: one id in angle brackets."""
    return isinstance(value, str) and _ID.fullmatch(value) is not None


def can_send_unencoded(name: str, value: str) -> bool:
    """Return whether an already validated header value can be sent without RFC 2047 encoding."""
    key = name.lower()
    if key in _STRUCTURED_HEADERS or key in THREAD_HEADERS:
        return True
    return value.isascii() and "=?" not in value and not _has_long_token(value)


def has_encoded_control_character(value: str) -> bool:
    """Return whether an encoded word in the value decodes to a line break or control character."""
    return "=?" in value and any(map(_decodes_to_unsafe_character, ENCODED_WORD.finditer(value)))


def _validate_header_name(name: object) -> None:
    if not isinstance(name, str):
        raise HeaderError(
            repr(name), f"the header name must be a string, not {type(name).__name__}", "Convert the name to a string"
        )
    if not _NAME.fullmatch(name):
        raise HeaderError(name, "the header name is invalid", "Use at most 76 letters, digits, '-', '_' and '.'")
    key = name.lower()
    advice = _RESERVED.get(key)
    if advice is None:
        advice = next((text for start, text in _RESERVED_PREFIXES.items() if key.startswith(start)), None)
    if advice is not None:
        raise HeaderError(name, "the header is reserved", advice)


def _normalize_value(name: str, key: str, value: object) -> str:
    if not is_string_like(value):
        raise HeaderError(name, f"expected a string, got {type(value).__name__}", "Pass a string as the header value")
    value = convert_to_string(value)
    _validate_length(name, value)
    unsafe = _UNSAFE.search(value)
    if unsafe:
        raise HeaderError(
            name,
            f"the value has a line break, control character or lone surrogate (U+{ord(unsafe[0]):04X})",
            "Remove it",
        )
    if has_encoded_control_character(value):
        raise HeaderError(
            name,
            "the value has an encoded word that hides a line break or control character",
            "Pass plain Unicode text",
        )
    if key.startswith("list-") and key in _STRUCTURED_HEADERS:
        value = _BRACKETED_URL.sub(_encode_bracketed_url, value)
        _validate_length(name, value)
    value = _SPACES.sub(" ", value).strip(" ")
    if not value:
        raise HeaderError(name, "the value is empty", "Pass a value or omit the header")
    if key in _STRUCTURED_HEADERS:
        pattern, advice = _STRUCTURED_HEADERS[key]
        if not value.isascii():
            raise HeaderError(name, "the value has characters outside ASCII", advice)
        if _ENCODED_WORD.search(value) or not pattern.fullmatch(value):
            raise HeaderError(name, "the value has the wrong format for this header", advice)
        if _has_long_token(value):
            raise HeaderError(
                name, f"the value has more than {MAX_TOKEN_LENGTH} characters without a space", "Shorten it"
            )
    return value


def _validate_length(name: str, value: str) -> None:
    if len(value) > MAX_VALUE:
        raise HeaderError(
            name, f"the header value is too long ({len(value)} characters)", f"Use at most {MAX_VALUE} characters"
        )


def _encode_bracketed_url(found: re.Match[str]) -> str:
    """Percent-encode a URL that a header cannot hold as it is, such as one that contains a customer's name."""
    if _VISIBLE_ASCII.fullmatch(found[1]):
        return found[0]
    return f"<{encode_url(found[1])}>"


def _decodes_to_unsafe_character(word: re.Match[str]) -> bool:
    # A client may know a charset that Python does not. Most are ASCII-compatible, so fall back to Latin-1.
    for text in (word[0], word[0].replace(f"=?{word[1]}?", "=?latin-1?", 1)):
        try:
            return _UNSAFE.search(decode_words(text)) is not None
        except ValueError:
            continue
    return False


def _has_long_token(value: str) -> bool:
    return len(value) > MAX_TOKEN_LENGTH and max(map(len, value.split(" "))) > MAX_TOKEN_LENGTH
