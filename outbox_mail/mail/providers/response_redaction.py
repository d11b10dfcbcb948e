"""Removes user-supplied text from a provider's response, so that it cannot affect error classification."""

import re
from functools import cached_property
from typing import Final

from outbox_mail.mail.providers.base import ComposedEmail
from outbox_mail.mail.providers.email_parts import iter_user_supplied_header_values
from outbox_mail.text import make_printable

_PLACEHOLDER: Final = "*"
_IDENTIFIER: Final = re.compile(
    r"""<[^<>]*>
    | \b(?i:https?://|www\.)\S+
    | (?<![^\s:;,(\[]) [^\s:;,(\[@]* @ [\w.-]*                              # address
    | (?<![\w.-]) (?:[a-z0-9_-]+\.)+ [a-z][a-z0-9-]+ (?![\w-])              # host or file name
    """,
    re.VERBOSE,
)
_QUOTED: Final = re.compile(r"""(?<!\w)(?:"[^"]*"|[`'](?:[^']|'(?=\w))*'|[“„«][^“”»]*[“”»])(?!\w)""")
_ENTIRELY_QUOTED: Final = re.compile(r'[\d. ]*"[^"]*"$|\[?\{')
"""Matches a response that is JSON or a single quoted string.

The quotes in such a response enclose the provider's own message, so their content is not removed.
"""
_NEUTRAL_WORDS: Final = frozenset(
    {"account", "address", "domain", "email", "mail", "mailbox", "message", "recipient", "relay", "sender", "user"}
)
"""Words that are kept in a response even if they also occur in the email, as in ``sender@example.com``.

They are needed to classify replies such as "Sender address rejected".
"""
_PREFIX_LENGTH: Final = 20
"""The length of the prefix used to find a value from the email, such as its subject, in a response.

Only a prefix is compared because servers may truncate long values.
"""


class ResponseRedactor:
    """Removes text that a server copied from an email into its response. The email is parsed on first use."""

    def __init__(self, mail: ComposedEmail | None = None) -> None:
        self._mail = mail

    def redact(self, response: str) -> str:
        """Return the response in lowercase, with any text that may come from the email replaced by ``*``.

        This covers addresses, URLs, quoted strings and header values.
        """
        text = _redact_addresses_and_urls(response)
        for value in self._strings_to_redact:
            if value[:_PREFIX_LENGTH] in text:
                text = _redact_value(text, value)
        return text if _ENTIRELY_QUOTED.match(text) else _QUOTED.sub(_PLACEHOLDER, text)

    @cached_property
    def _strings_to_redact(self) -> list[str]:
        """The header values and address parts to remove from responses.

        They are sorted longest first, because a long value may contain a shorter value.
        """
        if self._mail is None:
            return []
        texts = set(iter_user_supplied_header_values(self._mail))
        for address in (self._mail.envelope_sender, *self._mail.recipients):
            texts.update(address.rsplit("@", 1))
        values = {form for text in texts for form in (make_printable(text).lower(), _redact_addresses_and_urls(text))}
        # A value without letters could be mistaken for part of a status code or a wait hint.
        usable = (value for value in values - _NEUTRAL_WORDS if any(map(str.isalpha, value)))
        return sorted(usable, key=lambda value: (-len(value), value))


def _redact_addresses_and_urls(text: str) -> str:
    # Case distinguishes a host name from a diagnostic such as STOREDRV.Submission.
    return _IDENTIFIER.sub(_PLACEHOLDER, make_printable(text)).lower()


def _redact_value(text: str, value: str) -> str:
    if len(value) < _PREFIX_LENGTH:
        return re.sub(rf"(?<!\w){re.escape(value)}(?!\w)", _PLACEHOLDER, text)
    while (start := text.find(value[:_PREFIX_LENGTH])) >= 0:
        length = next(size for size in range(len(value), 0, -1) if text.startswith(value[:size], start))
        text = text[:start] + _PLACEHOLDER + text[start + length :]
    return text
