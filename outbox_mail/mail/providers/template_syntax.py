"""Escapes text that a provider's own template language would otherwise interpret."""

import re
from contextlib import suppress
from typing import Final

from outbox_mail.mail.headers.encoded_words import ENCODED_WORD, decode_words

_HEADER: Final = re.compile(r".+(?:\n[ \t].*)*")
_BRACES_OR_ENCODED_WORD: Final = re.compile(rf"[{{}}]+|{ENCODED_WORD.pattern}")
_BREVO_TAG_START: Final = re.compile(r"\{(?=[{%#])")
_RAW_TEXT_ELEMENT: Final = re.compile(r"<(style|script)[\s>].*?(?:</\1|\Z)", re.IGNORECASE | re.DOTALL)


def escape_sparkpost_headers(email: str) -> tuple[str, dict[str, str]]:
    """Return the email with template syntax in its headers replaced by variables, and the values of the variables.

    SparkPost does not evaluate the values, so substituting them restores the headers exactly. Its macros for literal
    braces are not an option, because turning off substitutions in the bodies disables them.
    """
    names: dict[str, str] = {}

    def replace_with_variable(found: re.Match[str]) -> str:
        return "{{" + names.setdefault(found[0], f"literal_{len(names)}") + "}}"

    def escape_header(found: re.Match[str]) -> str:
        header = text = found[0]
        # SparkPost also looks inside encoded words. All are replaced, so that it has nothing to encode again.
        with suppress(ValueError):
            text += decode_words(header) if "=?" in header else ""
        return _BRACES_OR_ENCODED_WORD.sub(replace_with_variable, header) if "{{" in text or "}}" in text else header

    end = email.find("\r\n\r\n")
    end = len(email) if end < 0 else end
    head = _HEADER.sub(escape_header, email[:end])
    return head + email[end:] if names else email, {name: value for value, name in names.items()}


def escape_brevo_text(text: str) -> str:
    """Split each ``{{``, ``{%`` and ``{#`` with a zero-width space.

    Brevo's ``verbatim`` tag is avoided, because the recipient would see it whenever Brevo does not render the text.
    """
    return _BREVO_TAG_START.sub("{\u200b", text)


def escape_brevo_html(html: str) -> str:
    """Return equivalent HTML that contains no ``{{``, ``{%`` or ``{#``."""
    if not _BREVO_TAG_START.search(html):
        return html
    # Character references are not decoded in a style sheet or script, where a space is harmless instead.
    spaced = _RAW_TEXT_ELEMENT.sub(lambda element: _BREVO_TAG_START.sub("{ ", element[0]), html)
    return _BREVO_TAG_START.sub("&#123;", spaced)
