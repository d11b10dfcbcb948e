"""Keep numbers that reach a template as plain strings from producing a wrong figure.

Without a recorded or declared type, ``"15"`` may be a price or a house number. Python repeats and joins strings, so
``2 * price`` gives ``"1515"``. That is right for ``area_code + number``, so the text is kept, but it cannot be
formatted as an amount.
"""

import operator
from collections.abc import Callable, Mapping
from decimal import Decimal
from typing import Any, Final

from jinja2.exceptions import TemplateRuntimeError

from outbox_mail.mail.templates.data.typed_values import PLAIN_NUMBER, DecimalText

_OPERATIONS: Final[Mapping[str, Callable[[Decimal, Decimal], Decimal]]] = {"+": operator.add, "*": operator.mul}
_PROBLEM: Final = (
    "+ or * joined the digits of a number that was passed as a string. To calculate with it, pass a Decimal or declare "
    "the parameter as decimal in template.toml. To join text, use ~"
)


class JoinedDigits(str):
    """The result of ``+`` or ``*`` on numeric strings, if it reads as a different number than arithmetic gives."""

    __slots__ = ()


def mark_joined_digits(symbol: str, left: Any, right: Any, result: Any) -> Any:
    """Return the result of ``+`` or ``*``, as ``JoinedDigits`` if it would be a wrong figure.

    Raises ``TemplateRuntimeError`` instead if an operand is a ``Decimal``, or if both are fractions.
    """
    if type(result) is not str or not result or not _is_number(left) or not _is_number(right):
        return result
    if result.count(".") > 1:
        raise TemplateRuntimeError(_PROBLEM)
    if _agrees_with_arithmetic(symbol, left, right, result):
        return result  # As for a quantity of one, or for padding with zeros.
    if isinstance(left, DecimalText) or isinstance(right, DecimalText):
        raise TemplateRuntimeError(_PROBLEM)
    return JoinedDigits(result)


def reject_joined_digits(value: object) -> None:
    """Raise ``TemplateRuntimeError`` if a value that is about to be read as an amount is ``JoinedDigits``."""
    if isinstance(value, JoinedDigits):
        raise TemplateRuntimeError(_PROBLEM)


def _agrees_with_arithmetic(symbol: str, left: Any, right: Any, result: str) -> bool:
    if isinstance(left, JoinedDigits) or isinstance(right, JoinedDigits) or not PLAIN_NUMBER.fullmatch(result):
        return False
    return Decimal(result) == _OPERATIONS[symbol](Decimal(left), Decimal(right))


def _is_number(value: object) -> bool:
    if isinstance(value, str):
        return PLAIN_NUMBER.fullmatch(value) is not None
    return isinstance(value, int)
