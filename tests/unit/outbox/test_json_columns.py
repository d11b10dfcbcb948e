"""Decoding a JSON column never raises an exception or turns a number into infinity."""

import pytest

from outbox_mail.outbox.db.json import from_json


@pytest.mark.parametrize(
    "text",
    [f"[{'9' * 400}.5]", "[-1e999]", f"[{'9' * 5000}]", "[" * 500_000 + "]" * 500_000],
    ids=["long float", "large exponent", "long integer", "deep nesting"],
)
def test_unrepresentable_json_is_returned_as_text(text: str) -> None:
    assert from_json(text) == from_json(text.encode()) == text
