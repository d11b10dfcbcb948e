"""Signs the token requests of Google service accounts."""

import json
import time
from typing import Any, Final

lazy import jwt
lazy from cryptography.hazmat.primitives.serialization import load_pem_private_key

from outbox_mail.config.secret_files import Secret
from outbox_mail.errors import ConfigurationError

_ASSERTION_SECONDS: Final = 600


def sign_jwt_assertion(secret: Secret, mailbox: str, scope: str, token_url: str) -> str:
    """Return a signed JWT that lets a Google service account send email as the mailbox owner.

    Raises ``ConfigurationError`` if the service account key is invalid.
    """
    text, now = secret.read(), int(time.time())
    try:
        account = json.loads(text)
        claims = {
            "iss": account["client_email"],
            "sub": mailbox,
            "scope": scope,
            "aud": token_url,
            "iat": now,
            "exp": now + _ASSERTION_SECONDS,
        }
        # PyJWT rejects a key of the wrong type.
        private_key: Any = load_pem_private_key(str(account["private_key"]).encode(), password=None)
        key = jwt.Key.load(private_key, "RS256")
        name = {"kid": str(account["private_key_id"])} if "private_key_id" in account else None
        signed: str = jwt.encode(claims, key, algorithm="RS256", headers=name)
    except ValueError, TypeError, KeyError, jwt.InvalidKeyError:
        raise ConfigurationError(
            "provider URL: service_account_key is not a valid Google service account JSON key file. Download a JSON "
            "key from the Google Cloud console"
        ) from None
    return signed
