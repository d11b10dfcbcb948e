"""Read the connection and authentication keys that webhook and API destinations share."""

import base64
import json
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import lru_cache
from pathlib import Path
from typing import Any, Final
from urllib.parse import SplitResult, quote, unquote, unquote_plus, unquote_to_bytes, urlsplit

from outbox_mail.config.environment import clean_environment_value
from outbox_mail.config.secret_files import SUFFIX, Secret
from outbox_mail.config.toml_table import VARIABLE_PREFIX, TomlKeys, prefix_errors
from outbox_mail.errors import ConfigurationError
from outbox_mail.events.account_settings import MISSING_URL
from outbox_mail.events.destinations.http_secrets import iter_url_secrets, mask_encoded_secrets
from outbox_mail.net.http.client import HttpClient
from outbox_mail.net.http.options import HttpOptions
from outbox_mail.net.http.request import HTTP_TOKEN, parse_proxy
from outbox_mail.net.oauth import OAuthClient, OAuthGrant
from outbox_mail.net.ssrf import list_named_hosts, parse_allowlist

_RESERVED_HEADERS: Final = re.compile(
    "accept-encoding|connection|content-(?!type$).+|expect|host|te|trailer|transfer-encoding|upgrade|webhook-.+"
)
_RESERVED_PARAMS: Final = frozenset({"grant_type", "client_id", "client_secret", "refresh_token", "scope"})
_MAX_DUMMY_PASSWORD_LENGTH: Final = 1
_MIN_MASKED_LENGTH: Final = 8
"""The minimum length at which a word in a secret is masked in errors.

Shorter words, such as ``Bearer``, can occur in ordinary text.
"""


@dataclass(frozen=True, slots=True)
class HttpConfig:
    """The URL, client and credentials of an HTTP destination."""

    url: str = field(repr=False)
    """The URL as it was configured, without its user name and password."""
    client: HttpClient
    """The client for the URL's origin. Its allow list and client certificate must not be used for other origins."""
    headers: Mapping[str, str] = field(default_factory=dict, repr=False)
    tokens: OAuthClient | None = None
    hidden: tuple[str, ...] = field(default=(), repr=False)
    """The configured secrets to redact."""
    allowed_hosts: frozenset[str] = frozenset()
    """The hosts that ``allow`` names. In staging, an account's URL must have one of them."""

    def redact(self, text: str) -> str:
        """Mask the configured secrets and the recent OAuth tokens in ``text``."""
        secrets = (*self.hidden, *(self.tokens.secrets if self.tokens else ()))
        return mask_encoded_secrets(text, _list_secret_variants(secrets))


def read_http_config(keys: TomlKeys, table: Mapping[str, Any], environment: Mapping[str, str]) -> HttpConfig:
    """Read the keys that all HTTP destinations support, without connecting.

    These are ``url``, ``allow``, ``headers``, ``ca_file``, ``proxy``, ``client_cert``, ``client_key`` and ``oauth``.
    The caller reads its own keys and then calls ``keys.reject_unknown()``. Raises ``ConfigurationError`` if a value is
    invalid.
    """
    url, allow, headers = keys.text("url"), keys.texts("allow", ()), _read_headers(keys)
    hidden = [headers[key] for key, text in table.get("headers", {}).items() if text != headers[key]]
    with prefix_errors("url: "):
        user_info = _split_url(url).netloc.rpartition("@")[0]
        if url != table["url"]:
            hidden += iter_url_secrets(url)
        if user_info:
            _reject_other_authentication(table, headers)
            url = url.replace(f"{user_info}@", "", 1)
            credentials = _encode_basic_credentials(user_info)
            headers["Authorization"] = f"Basic {credentials}"
            hidden += [credentials, *_list_user_info_secrets(user_info)]
        parts = validate_url(url, allow)
    options = _read_connection_options(keys)
    grant, token_parts = None, parts
    if (oauth := keys.table("oauth")) is not None:
        with prefix_errors("oauth."):
            grant = _read_grant(oauth, environment)
        with prefix_errors("oauth.token_url: "):
            token_parts = validate_url(grant.token_url, allow)
        if any(name.lower() == "authorization" for name in headers):
            raise ConfigurationError("headers.Authorization: conflicts with oauth. Remove one of them")
    hosts = {parts.hostname or "", token_parts.hostname or ""}
    allowed_hosts = list_named_hosts(allow)
    if keys.text("account_settings", ""):
        hosts |= allowed_hosts
    if url == MISSING_URL and any("/" in entry for entry in allow):
        raise ConfigurationError(
            "allow: a network applies only to the host in url. Add url, or return it from account_settings"
        )

    def create_client(target: SplitResult) -> HttpClient:
        with prefix_errors("allow: "):
            allowed = parse_allowlist(allow, target.hostname or "", public=target.scheme == "https", other_hosts=hosts)
        own = replace(options, api=f"{target.scheme}://{target.netloc}")
        # A proxy makes the connection itself, so address filtering is its responsibility.
        return HttpClient(own) if own.proxy else HttpClient(own, allowed.filter_allowed)

    client, tokens = create_client(parts), OAuthClient(grant, create_client(token_parts)) if grant else None
    if parts.query and "call" not in table:
        hidden += [parts.query, *iter_url_secrets(f"?{parts.query}")]
    if options.proxy:
        hidden += iter_url_secrets(options.proxy)
        hidden += [value for _, value in parse_proxy(options.proxy).headers]
    return HttpConfig(url, client, headers, tokens, tuple(dict.fromkeys(filter(None, hidden))), allowed_hosts)


def _reject_other_authentication(table: Mapping[str, Any], headers: Mapping[str, str]) -> None:
    if "oauth" in table:
        raise ConfigurationError("the user name and password conflict with oauth. Remove one of them")
    if any(name.lower() == "authorization" for name in headers):
        raise ConfigurationError("the user name and password conflict with headers.Authorization. Remove one of them")


def _encode_basic_credentials(user_info: str) -> str:
    """Convert the ``user:password`` part of a URL to the credentials of a Basic ``Authorization`` header."""
    user, _, password = user_info.partition(":")
    if ":" in unquote(user):
        raise ConfigurationError("the user name must not contain a colon, which Basic authentication cannot send")
    return base64.b64encode(unquote_to_bytes(f"{user}:{password}")).decode()


def _list_user_info_secrets(user_info: str) -> list[str]:
    user, _, password = user_info.partition(":")
    secret = password
    if len(unquote(password)) <= _MAX_DUMMY_PASSWORD_LENGTH:
        # Some APIs take the key as the user name, with an empty password or one such as "X".
        secret = user
    # Encode the spaces, so that the secret is masked as a whole instead of word by word.
    return [secret, quote(json.dumps(unquote(secret))[1:-1])]


def _read_connection_options(keys: TomlKeys) -> HttpOptions:
    ca_file, proxy, cert, key = (
        keys.text(name, "") or None for name in ("ca_file", "proxy", "client_cert", "client_key")
    )
    with prefix_errors("proxy: "):
        if proxy and _split_url(proxy).scheme not in {"http", "https"}:
            raise ConfigurationError("must be a URL of the form http://host:port")
    if key and not cert:
        raise ConfigurationError("client_key: requires a certificate. Add client_cert")
    return HttpOptions("", ca_file=ca_file, proxy=proxy, client_cert=cert, client_key=key)


def _read_grant(table: Mapping[str, Any], environment: Mapping[str, str]) -> OAuthGrant:
    keys = TomlKeys(table, environment)
    grant = OAuthGrant(
        keys.text("token_url"),
        scope=keys.text("scope", ""),
        client_id=keys.text("client_id"),
        client_secret=_read_oauth_secret(keys, "client_secret", table, environment),
        refresh_token=_read_oauth_secret(keys, "refresh_token", table, environment),
        client_auth=keys.choice("client_auth", ("body", "basic"), "body"),
        params=keys.texts_by_name("params"),
    )
    keys.reject_unknown()
    if not grant.client_secret and not grant.refresh_token:
        raise ConfigurationError('client_secret: is required unless refresh_token is set. Use "env:NAME"')
    if reserved := sorted(_RESERVED_PARAMS & grant.params.keys()):
        raise ConfigurationError(f"params.{reserved[0]}: is set from the other oauth keys. Remove it")
    return grant


def _read_oauth_secret(
    keys: TomlKeys, name: str, table: Mapping[str, Any], environment: Mapping[str, str]
) -> Secret | None:
    """Read the secret from ``<name> = "env:NAME"`` or ``<name>_file``, or return None if neither key is set."""
    if not isinstance(table.get(name, ""), str):
        raise ConfigurationError(f'{name}: must be a string of the form "env:NAME"')
    values, path = keys.secrets(name), keys.text(f"{name}_file", "")
    if values and path:
        raise ConfigurationError(f"{name}: conflicts with {name}_file. Remove one of them")
    if values:
        # If the value came from NAME_FILE, keep the path so that a rotated token can be saved there.
        variable = table[name].removeprefix(VARIABLE_PREFIX).strip()
        if not environment.get(variable):
            path = clean_environment_value(environment.get(variable + SUFFIX, ""))
    if path:
        return Secret(name, path=Path(path), location="oauth: ")
    return Secret(name, values[0]) if values else None


def _split_url(url: str) -> SplitResult:
    try:
        parts = urlsplit(url)
        usable = bool(parts.hostname) and parts.port != 0
    except ValueError:
        usable = False
    if not usable or not url.isascii() or not url.isprintable() or " " in url:
        raise ConfigurationError("must be a valid URL. Percent-encode special characters")
    return parts


def validate_url(url: str, allow: tuple[str, ...]) -> SplitResult:
    """Return the parts of an HTTP URL. Raises ``ConfigurationError`` if it is unsuitable."""
    parts = _split_url(url)
    if "@" in parts.netloc:
        raise ConfigurationError("must not contain credentials. Remove the @ and everything before it")
    if parts.fragment:
        raise ConfigurationError("must not contain a fragment. Remove the # and everything after it")
    if parts.scheme not in {"http", "https"}:
        raise ConfigurationError("must begin with https://")
    if parts.scheme == "http" and not allow:
        raise ConfigurationError(
            "plain http:// is disabled by default. Use https://, or add the host or network to the "
            "destination's allow list"
        )
    return parts


def _read_headers(keys: TomlKeys) -> dict[str, str]:
    headers = keys.texts_by_name("headers")
    validate_headers(headers)
    return headers


def validate_headers(headers: Mapping[str, str]) -> None:
    """Raise ``ConfigurationError`` if a header is malformed, or is one that the HTTP client sets."""
    for name, value in headers.items():
        if not HTTP_TOKEN.fullmatch(name) or _RESERVED_HEADERS.fullmatch(name.lower()):
            raise ConfigurationError(
                f"headers.{name[:80]}: invalid or reserved header name. Rename or remove the header"
            )
        if not value.isascii() or not value.isprintable():
            raise ConfigurationError(f"headers.{name}: must not contain control or non-ASCII characters")


@lru_cache(maxsize=256)
def _list_secret_variants(secrets: tuple[str, ...]) -> tuple[str, ...]:
    variants = {variant for secret in secrets for variant in _iter_secret_variants(secret)}
    # Masking a short secret first could break up a longer secret that contains it.
    return tuple(sorted(variants, key=len, reverse=True))


def _iter_secret_variants(secret: str) -> Iterator[str]:
    """Yield the forms in which a secret may appear in a response, such as percent-encoded, so they can be redacted."""
    for word in [word for word in secret.split() if len(word) >= _MIN_MASKED_LENGTH] or [secret]:
        yield from (word, word.removeprefix("whsec_"), quote(word, safe=""))
        yield from (unquote(word), unquote_plus(word), unquote(word).replace(" ", "+"))
