"""The storage format of sensitive parameters.

While a message can still be sent, ``parameters["$secrets"]`` maps their names to ciphertexts or, without a key, to
marked JSON text. After removal, each parameter holds a placeholder and its entry in ``$secrets`` is null. Its entry in
the ``parameter_types`` column is encrypted and removed at the same times.
"""

import json
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any, Final
from uuid import UUID

from outbox_mail.errors import DeliveryError, ErrorClass
from outbox_mail.mail.secrets.keys import CLEAR_PREFIX, NO_KEYS, SETTING, KeyRing, UnknownKeyError
from outbox_mail.outbox.write.text_encoding import encode_json

SECRETS: Final = "$secrets"
"""The reserved key that holds the sensitive parameters. It cannot clash with a template variable."""
HAS_CLEAR_SECRET_SQL: Final = (
    f"""jsonb_path_exists(m.parameters, '$."{SECRETS}".* ? (@ starts with "{CLEAR_PREFIX}")')"""
)
"""The condition that the producer of the email ``m`` named a secret, but had no key."""
_TYPES_PREFIX: Final = "$types/"
"""Keeps the ciphertext of a parameter's types from being accepted as its value."""
_NONE: Final[frozenset[str]] = frozenset()


def encrypt_parameters(
    row_id: UUID | str, parameters: Mapping[str, Any], names: Iterable[str], keys: KeyRing
) -> dict[str, Any]:
    """Return a copy of the parameters in which those listed in ``names`` are encrypted."""
    ciphertexts = {name: keys.encrypt(row_id, name, encode_json(parameters[name])) for name in names}
    return {name: value for name, value in parameters.items() if name not in ciphertexts} | {SECRETS: ciphertexts}


def decrypt_parameters(row_id: UUID | str, parameters: Mapping[str, Any], keys: KeyRing | None) -> dict[str, Any]:
    """Return a message's template parameters with the sensitive values decrypted.

    Raises ``DeliveryError`` if a value was removed or tampered with, or if its encryption key is not configured.
    """
    stored = parameters[SECRETS]
    result = {name: value for name, value in parameters.items() if name != SECRETS}
    for name, ciphertext in stored.items() if isinstance(stored, dict) else ():
        if ciphertext is None:
            raise DeliveryError(
                "parameter_gone",
                f"parameters.{name}: this sensitive value was removed after the message was sent or failed. "
                "Enqueue a new email",
            )
        try:
            result[name] = json.loads((keys or NO_KEYS).decrypt(row_id, name, str(ciphertext)))
        except UnknownKeyError as error:
            raise DeliveryError(
                "parameter_key_missing",
                f"parameters.{name}: this worker does not have the encryption key {error}. Add it to {SETTING}",
                error_class=ErrorClass.OPERATOR,
            ) from None
        except ValueError:
            raise DeliveryError(
                "parameter_invalid",
                f"parameters.{name}: the value can't be decrypted because it was changed or belongs to another "
                "message. Enqueue a new email",
            ) from None
    return result


def encrypt_parameter_types(
    row_id: UUID | str, parameter_types: Mapping[str, Any], names: Iterable[str], keys: KeyRing
) -> dict[str, Any]:
    """Return a copy of the ``parameter_types`` column in which the entries listed in ``names`` are encrypted."""
    result = dict(parameter_types)
    for name in result.keys() & names:
        result[name] = keys.encrypt(row_id, _TYPES_PREFIX + name, encode_json(result[name]))
    return result


def decrypt_parameter_types(row_id: UUID | str, stored: object, keys: KeyRing | None) -> dict[str, Any] | None:
    """Return the entries of the ``parameter_types`` column that are readable with ``keys``, or None if it is NULL."""
    if not isinstance(stored, dict):
        return None
    result = {}
    for name, entry in stored.items():
        if isinstance(entry, str):
            # If the key is missing, decrypt_parameters() reports it.
            with suppress(UnknownKeyError, ValueError):
                result[name] = json.loads((keys or NO_KEYS).decrypt(row_id, _TYPES_PREFIX + name, entry))
        else:
            result[name] = entry
    return result


def reencrypt_for_copy(
    row_id: UUID, copy_id: UUID, stored: Mapping[str, Any], parameter_types: object, keys: KeyRing | None
) -> tuple[dict[str, str], dict[str, Any]]:
    """Return the ``$secrets`` and ``parameter_types`` of a copy, because a ciphertext is valid for one message only.

    Raises ``UnknownKeyError`` if a key is not configured, and ``ValueError`` if a value was tampered with.
    """
    ring = keys or NO_KEYS
    ciphertexts = {
        name: ring.encrypt(copy_id, name, ring.decrypt(row_id, name, str(ciphertext)))
        for name, ciphertext in stored.items()
    }
    types = decrypt_parameter_types(row_id, parameter_types, ring) or {}
    return ciphertexts, encrypt_parameter_types(copy_id, types, ciphertexts, ring)


def has_clear_secrets(parameters: Any) -> bool:
    """Return whether the producer named a secret, but had no key."""
    return any(str(parameters[SECRETS][name]).startswith(CLEAR_PREFIX) for name in get_secret_names(parameters))


def has_removed_secrets(parameters: Any) -> bool:
    """Return whether a sensitive parameter has been replaced by a placeholder."""
    return any(parameters[SECRETS][name] is None for name in get_secret_names(parameters))


def strip_secrets(parameters: Mapping[str, Any], placeholders: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of the parameters with sensitive values replaced by placeholders and ciphertexts removed."""
    return {**parameters, **placeholders, SECRETS: dict.fromkeys([*get_secret_names(parameters), *placeholders])}


def get_secret_names(parameters: Any) -> frozenset[str]:
    """Return the names of a message's sensitive parameters, whether they are still encrypted or already removed."""
    if not isinstance(parameters, dict) or SECRETS not in parameters:
        return _NONE
    stored = parameters[SECRETS]
    return frozenset(stored) if isinstance(stored, dict) else _NONE
