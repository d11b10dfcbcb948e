"""Sensitive parameters as a row has them.

While its message may still be sent, ``parameters`` has under ``$secrets`` what is encrypted, by name. When they have
left, each has a stand-in in its own place, and ``$secrets`` names it with null.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from typing import Any, Final
from uuid import UUID

from outbox_mail.errors import DeliveryError, ErrorClass
from outbox_mail.mail.secrets.keys import NO_KEYS, SETTING, Keys, UnknownKeyError
from outbox_mail.outbox.write.text_encoding import json_text

SECRETS: Final = "$secrets"
"""No template can use a parameter of this name."""
_NONE: Final[frozenset[str]] = frozenset()


def encrypted(row_id: UUID | str, parameters: Mapping[str, Any], names: Iterable[str], keys: Keys) -> dict[str, Any]:
    """``parameters`` of that row, where the values of ``names`` can be read with the keys alone."""
    hidden = {name: keys.encrypt(row_id, name, json_text(parameters[name])) for name in names}
    return {name: value for name, value in parameters.items() if name not in hidden} | {SECRETS: hidden}


def decrypted(row_id: UUID | str, parameters: Mapping[str, Any], keys: Keys | None) -> dict[str, Any]:
    """All parameters of that row by name, as they were given.

    Raises ``DeliveryError`` that names the parameter: permanent when it has left the row, or can't be what was written;
    the operator's fault when its key is not here.
    """
    given = parameters[SECRETS]
    found = {name: value for name, value in parameters.items() if name != SECRETS}
    for name, sealed in given.items() if isinstance(given, dict) else ():
        if sealed is None:
            raise DeliveryError(
                "parameter_gone",
                f"parameters.{name}: it is secret, and left the row some time after that had ended. Ask for a new mail",
            )
        try:
            found[name] = json.loads((keys or NO_KEYS).decrypt(row_id, name, str(sealed)))
        except UnknownKeyError as error:
            raise DeliveryError(
                "parameter_key_missing",
                f"parameters.{name}: it was encrypted by the key {error}, which this worker lacks. Add it to {SETTING}",
                error_class=ErrorClass.OPERATOR,
            ) from None
        except ValueError:
            raise DeliveryError(
                "parameter_invalid",
                f"parameters.{name}: it can't be decrypted: it was changed, or belongs to another message. "
                "Ask for a new mail",
            ) from None
    return found


def without_secrets(parameters: Mapping[str, Any], stand_ins: Mapping[str, Any]) -> dict[str, Any]:
    """What a row keeps of ``parameters`` when those of ``stand_ins``, and all that is encrypted, leave it."""
    return {**parameters, **stand_ins, SECRETS: dict.fromkeys([*names_in(parameters), *stand_ins])}


def names_in(parameters: Any) -> frozenset[str]:
    """The parameters that are encrypted in a row, or have left it."""
    if not isinstance(parameters, dict) or SECRETS not in parameters:
        return _NONE
    given = parameters[SECRETS]
    return frozenset(given) if isinstance(given, dict) else _NONE
