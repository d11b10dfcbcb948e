"""Find and mask the credentials in the URLs, headers and bodies that webhook and API destinations handle."""

import base64
import json
import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Final
from urllib.parse import parse_qsl, quote, quote_plus, unquote, urlsplit

from outbox_mail.text import mask_secrets

MASK: Final = "***"
_MIN_SECRET_LENGTH: Final = 6
"""The minimum length of a masked secret.

Shorter values, such as a version number in a field named ``SyncToken``, also occur in ordinary text.
"""
_SECRET_NAME: Final = re.compile(
    r"passw|pwd$|secret|token|(api|access|private|subscription)[-_]?key|^key$|authorization|^(x-)?auth$"
    r"|cookie|session|credential|signature|[cx]srf",
    re.IGNORECASE,
)
_SECRET_VARIABLE: Final = re.compile(r"PASSW|SECRET|TOKEN|KEY$", re.IGNORECASE)
_JSON_FIELD: Final = re.compile(r'"([\w.-]{1,80})"\s{0,8}:\s{0,8}"((?:[^"\\]|\\.){1,4096})"')
_URL_WORD: Final = re.compile(r"[\w-]+")
_MAX_URL_WORD_LETTERS: Final = 7
"""The length up to which a part of a URL with only letters, such as ``orders``, is not treated as a token."""
_MAX_SCANNED_BYTES: Final = 65_536


def is_secret_name(name: str) -> bool:
    """Return whether the name of a header, parameter or field suggests that its value is a credential."""
    return _SECRET_NAME.search(name) is not None


def find_environment_secrets(environment: Mapping[str, str]) -> set[str]:
    """Return the values of the environment variables whose names suggest a credential."""
    return {value for name, value in environment.items() if _SECRET_VARIABLE.search(name)}


def iter_header_secrets(headers: Iterable[tuple[str, str]]) -> Iterator[str]:
    """Yield the credentials in request or response headers, including cookie values and Basic passwords."""
    for name, value in headers:
        if name.lower() == "cookie":
            yield from (cookie.partition("=")[2] for cookie in value.split(";"))
        elif name.lower() == "set-cookie":
            yield value.partition(";")[0].partition("=")[2]
        elif is_secret_name(name):
            scheme, _, credentials = value.partition(" ")
            yield credentials or value
            if scheme.lower() == "basic":
                with suppress(ValueError):
                    user, _, password = base64.b64decode(credentials).decode().partition(":")
                    # Some APIs take the key as the user name, with an empty or dummy password.
                    yield password if len(password) >= _MIN_SECRET_LENGTH else user


def iter_field_secrets(content: bytes) -> Iterator[str]:
    """Yield the credentials in a JSON document, a form or a query string."""
    text = content[:_MAX_SCANNED_BYTES].decode("utf-8", "replace")
    fields = _JSON_FIELD.findall(text) if text.lstrip().startswith(("{", "[")) else parse_qsl(text)
    for name, value in fields:
        if is_secret_name(name):
            yield value
            with suppress(ValueError):
                yield json.loads(f'"{value}"')


def iter_url_secrets(url: str) -> Iterator[str]:
    """Yield the parts of a secret URL that may be a token, because a server can quote each of them on its own."""
    parts = urlsplit(url)
    values = [field.split("=", 1)[-1] for field in parts.query.split("&")]
    values += [parts.username or "", parts.password or "", *parts.path.split("/")]
    words = [word for value in values for word in _URL_WORD.findall(unquote(value))]
    for part in (parts.path.strip("/"), *values, *words):
        if len(part) > _MAX_URL_WORD_LETTERS or (len(part) >= _MIN_SECRET_LENGTH and not part.isalpha()):
            yield part


def mask_encoded_secrets(text: str, secrets: Iterable[str]) -> str:
    """Mask the secrets in order, whichever of their characters are percent-encoded."""
    if "%" not in text:
        return mask_secrets(text, secrets)
    decoded = unquote(text)
    for secret in filter(None, secrets):
        if secret in decoded:
            text = re.sub("".join(map(_build_character_pattern, secret)), MASK, text)
        text = mask_secrets(text, [secret])
    return text


def _build_character_pattern(character: str) -> str:
    return f"(?:(?i:%{character.encode(errors='replace').hex('%')})|{re.escape(character)})"


def mask_credentials(text: str, secrets: Iterable[str]) -> str:
    """Mask the secrets in their plain, percent-encoded and JSON forms, and any JSON field named like a credential."""
    forms = {
        form
        for secret in secrets
        if len(secret) >= _MIN_SECRET_LENGTH
        for form in (
            secret,
            quote(secret, safe="", errors="replace"),
            quote_plus(secret, errors="replace"),
            json.dumps(secret)[1:-1],
            secret.replace("/", "\\/"),
        )
    }
    # Mask the longest form first, because masking a secret that is part of another would leave the rest visible.
    text = mask_encoded_secrets(text, sorted(forms, key=len, reverse=True))
    return _JSON_FIELD.sub(lambda field: f'"{field[1]}": "{MASK}"' if is_secret_name(field[1]) else field[0], text)
