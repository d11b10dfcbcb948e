"""Keeps a message's values out of the text of a database's error, which ends up in logs."""

from __future__ import annotations

from typing import Any


def hide_values(error: BaseException) -> None:
    """Take the values of the statement out of ``error`` and of all that it was raised from.

    SQLAlchemy prints the parameters unless its engine has ``hide_parameters``. PostgreSQL itself quotes the row, or a
    part of it, below the first line of what it says. Type, ``orig``, SQLSTATE and the first line stay, so that whoever
    catches the error finds what they look for.
    """
    each: Any = error
    while each is not None:
        if hasattr(each, "hide_parameters"):
            each.hide_parameters, each.params = True, None
        # Django's own error has the driver's as its cause only.
        if any(_is_answer(one) for one in (each, getattr(each, "orig", None), each.__cause__)):
            each.args = tuple(text.partition("\n")[0] if isinstance(text, str) else text for text in each.args)
        if isinstance(getattr(each, "detail", None), str):
            each.detail = None  # asyncpg adds it to the text
        # SQLAlchemy raises its own error from the driver's, which is its ``orig``, too.
        each = each.__cause__


def _is_answer(error: object) -> bool:
    """Whether it is the server's word, and not that it can't be reached."""
    return bool(getattr(error, "sqlstate", None) or getattr(error, "pgcode", None))
