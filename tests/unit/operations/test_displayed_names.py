"""Invisible characters are kept where a name needs them, and escaped where they could deceive."""

import pytest

from outbox_mail.operations.messages.csv_export import format_csv_rows
from outbox_mail.operations.messages.downloads import sanitize_filename
from outbox_mail.text import escape_control_characters
from tests.support.world_names import WORLD_NAMES


@pytest.mark.parametrize("script", WORLD_NAMES)
def test_name_is_displayed_unchanged(script: str) -> None:
    assert escape_control_characters(WORLD_NAMES[script]) == WORLD_NAMES[script]


def test_names_survive_in_the_name_of_a_download() -> None:
    filenames = [f"{name}.pdf" for name in WORLD_NAMES.values()]

    assert [sanitize_filename(filename) for filename in filenames] == filenames


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("ad\u200cmin", r"ad\u200cmin"),
        ("ad\u200d\u200dmin", r"ad\u200d\u200dmin"),
        ("\u200bada@example.com", r"\u200bada@example.com"),
        ("ş\u202efdp.exe", r"ş\u202efdp.exe"),
        ("ş\u2067ş", r"ş\u2067ş"),
        ("ş\x1b[2J\x9b\n", r"ş\x1b[2J\x9b\n"),
        ("🏴\U000e0068\U000e0069", r"🏴\U000e0068\U000e0069"),
    ],
)
def test_control_and_hidden_characters_are_escaped(text: str, shown: str) -> None:
    assert escape_control_characters(text) == shown


@pytest.mark.parametrize(
    ("cell", "exported"),
    [("=ی\u200cر", "'=ی\u200cر"), ("\u200c=1+1", r"\u200c=1+1"), ("ی;\u200d=1+1", "ی;\\u200d=1+1")],
)
def test_joiner_does_not_hide_a_formula(cell: str, exported: str) -> None:
    assert format_csv_rows([[cell]]) == f"{exported}\r\n"
