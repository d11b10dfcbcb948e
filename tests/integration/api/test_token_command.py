"""The command that generates API tokens."""

import json
from pathlib import Path

import pytest

from tests.support.commands import InProcessRunner

pytestmark = pytest.mark.quick


def test_generated_token_entry_is_valid(tmp_path: Path) -> None:
    made = InProcessRunner()("api-token", "shop", "--template", "ORDER_*", "--event", "order.*")

    assert made.out.startswith('[tokens.shop]\nhashes = ["')
    assert 'templates = ["ORDER_*"]\nevents = ["order.*"]\n' in made.out
    token = made.err.rpartition(" ")[2].strip()
    assert token not in made.out
    assert json.dumps(token) not in made.out


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (
            ["shop"],
            "api-token: the token needs at least one permission. Pass --template 'ORDER_*' or --event 'order.*'",
        ),
        (["Shop", "--template", "*"], "tokens.Shop: invalid name. Use up to 40 lowercase letters, digits, '-' and '_'"),
    ],
)
def test_invalid_token_arguments_are_reported(arguments: list[str], words: str) -> None:
    refused = InProcessRunner()("api-token", *arguments)

    assert refused.code == 2
    assert refused.err.strip() == f"outbox-mail: {words}"
