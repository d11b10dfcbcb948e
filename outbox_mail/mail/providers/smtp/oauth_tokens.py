"""OAuth access tokens for SMTP, including those of Google service accounts."""

from __future__ import annotations

import json
import time
from functools import partial
from typing import Any, Final

from outbox_mail.config.secret_files import Secret
from outbox_mail.errors import ConfigurationError
from outbox_mail.mail.providers.smtp.oauth import OAuthOptions
from outbox_mail.net.http.client import HttpClient
from outbox_mail.net.http.options import HttpOptions
from outbox_mail.net.oauth import OAuthClient, OAuthGrant

_ASSERTION_SECONDS: Final = 600


class TokenSource(OAuthClient):
    """The OAuth client that gets access tokens for one mailbox."""

    def __init__(self, options: OAuthOptions) -> None:
        """Validate the options without requesting a token.

        Raises ``ConfigurationError`` if a secret, key or CA file cannot be read.
        """
        key = options.service_account_key
        grant = OAuthGrant(
            options.token_url,
            scope=options.scope,
            client_id=options.client_id or "",
            client_secret=options.client_secret,
            refresh_token=options.refresh_token,
            client_auth=options.client_auth,
            sign_assertion=partial(_sign_jwt_assertion, options, key) if key else None,
            assertion_key=key,
            subject=options.mailbox if key else "",
            keeps_earlier_tokens=options.keeps_earlier_tokens,
        )
        super().__init__(
            grant, HttpClient(HttpOptions(api=options.token_url, ca_file=options.ca_file, proxy=options.proxy))
        )


def _sign_jwt_assertion(options: OAuthOptions, secret: Secret) -> str:
    """Return a signed JWT that lets a Google service account send email as the mailbox owner.

    Raises ``ConfigurationError`` if the service account key is invalid.
    """
    # Imported lazily because only service accounts need the oauth extra.
    import jwt  # noqa: PLC0415
    from cryptography.hazmat.primitives.serialization import load_pem_private_key  # noqa: PLC0415

    text, now = secret.read(), int(time.time())
    try:
        account = json.loads(text)
        claims = {
            "iss": account["client_email"],
            "sub": options.mailbox,
            "scope": options.scope,
            "aud": options.token_url,
            "iat": now,
            "exp": now + _ASSERTION_SECONDS,
        }
        # jwt.encode() rejects a key of the wrong type.
        key: Any = load_pem_private_key(str(account["private_key"]).encode(), password=None)
        name = {"kid": str(account["private_key_id"])} if "private_key_id" in account else None
        signed: str = jwt.encode(claims, key, algorithm="RS256", headers=name)
    except (ValueError, TypeError, KeyError):
        raise ConfigurationError(
            "provider URL: service_account_key is not a valid Google service account JSON key file. Download a JSON "
            "key from the Google Cloud console"
        ) from None
    return signed
