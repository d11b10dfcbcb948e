"""Decimals in event data and template parameters are written in plain notation."""

import json
from decimal import Decimal
from typing import Any

import pytest
from pydantic import BaseModel, Field

from outbox_mail.outbox.write.json_object import encode_json_object


class Line(BaseModel):
    price: Decimal = Field(serialization_alias="unitPrice")
    code: str = "1E+2"
    rates: frozenset[Decimal] = frozenset()


class Invoice(BaseModel):
    lines: tuple[Line, ...]


def encode(value: Any) -> Any:
    return json.loads(encode_json_object("data", value))


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ("0E-8", "0.00000000"),
        ("1E+2", "100"),
        ("-1.50E-7", "-0.000000150"),
        ("12.50", "12.50"),
        ("1234567890123456789012345678901234567890E+1", "12345678901234567890123456789012345678900"),
        ("1E+100", "1" + "0" * 100),
        ("1E+101", "1E+101"),
        ("1E+999999999999", "1E+999999999999"),
        ("0E-999999999999", "0E-999999999999"),
    ],
)
def test_decimal_is_written_without_an_exponent_unless_it_is_huge(given: str, expected: str) -> None:
    number = Decimal(given)
    assert encode({"total": number}) == {"total": expected}
    # An integer of more than 64 bits selects the other encoder.
    assert encode({"total": number, "id": 10**30})["total"] == expected

    invoice = Invoice(lines=(Line(price=number, rates=frozenset({number})),))
    dumped = {"lines": [{"unitPrice": expected, "code": "1E+2", "rates": [expected]}]}
    assert encode(invoice) == encode({"invoice": invoice})["invoice"] == dumped
